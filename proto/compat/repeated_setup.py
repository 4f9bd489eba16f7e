"""The names of other packages through which a restarted rank keeps its folders and its trackers' runs.

They are patched in every script that imports them, so a missing name is skipped instead of refused.
tests/interop/test_trackers.py uses the real packages. Besides the table below, proto/repeat/ wraps:

    wandb          init; in a resumed run, Config._sanitize
    MLflow         MlflowClient.create_run; after a restart, log_param and log_batch
    TensorBoard    SummaryWriter.__init__ of torch and tensorboardX
    datasets       IterableDataset.shuffle and interleave_datasets, which get a seed if they have none
    ms-swift       add_version_to_work_dir
    Hydra          datetime in hydra.core.utils
    Lightning      the loggers' _get_next_version, and SaveConfigCallback.setup
    Python         ModuleSpec._initializing, which shows when an import ends
"""

from typing import Final

_FABRIC: Final = ("lightning.fabric", "lightning_fabric")
_LIGHTNING: Final = ("lightning.pytorch", "pytorch_lightning")
OUTPUT_FOLDERS: Final = {
    "transformers.trainer": ("Trainer", "args.output_dir"),
    "accelerate.accelerator": ("Accelerator", "project_configuration.project_dir project_configuration.logging_dir"),
    **{f"{package}.trainer.trainer": ("Trainer", "_default_root_dir") for package in _LIGHTNING},
    **{f"{package}.loggers.csv_logs": ("CSVLogger", "_root_dir") for package in _FABRIC},
    **{f"{package}.loggers.tensorboard": ("TensorBoardLogger", "_root_dir") for package in _FABRIC},
}
"""For each module, the class whose __init__ is wrapped, and the attributes that then name output folders."""
