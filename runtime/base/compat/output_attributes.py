"""The attributes in which frameworks keep their output folders, to which a restarted rank moves the job's files."""

from typing import Final

_FABRIC: Final = ("lightning.fabric", "lightning_fabric")
_LIGHTNING: Final = ("lightning.pytorch", "pytorch_lightning")
OUTPUT_FOLDERS: Final = {
    "transformers.trainer": ("Trainer", "args.output_dir"),
    "accelerate.accelerator": ("Accelerator", "project_configuration.project_dir project_configuration.logging_dir"),
    **{f"{package}.trainer.trainer": ("Trainer", "_default_root_dir") for package in _LIGHTNING},
    **{f"{package}.callbacks.model_checkpoint": ("ModelCheckpoint", "dirpath") for package in _LIGHTNING},
    **{f"{package}.loggers.csv_logs": ("CSVLogger", "_root_dir") for package in _FABRIC},
    **{f"{package}.loggers.tensorboard": ("TensorBoardLogger", "_root_dir") for package in _FABRIC},
}
"""For each module, the class whose __init__ is wrapped, and the attributes that then name output folders."""
