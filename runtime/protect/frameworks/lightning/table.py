"""The tested versions of Lightning, and the private names and patches that its integration relies on."""

from dataclasses import replace
from typing import Final

from ....base.compat.features import FRAMEWORK_LOOP, FRAMEWORK_TRAINER
from ....base.compat.library import Library, Use
from ....base.compat.patch_table import Patch

_TRAINER: Final = (FRAMEWORK_TRAINER,)
_LOOP: Final = (FRAMEWORK_LOOP,)
_PYTORCH: Final = "lightning.pytorch"
_CONNECTORS: Final = f"{_PYTORCH}.trainer.connectors"
_RESULT: Final = f"{_CONNECTORS}.logger_connector.result"

LIGHTNING: Final = Library(
    "lightning",
    "2.4",
    "2.6",
    (
        Use(_TRAINER, f"{_PYTORCH}:Trainer", "self._logger_connector self._checkpoint_connector"),
        Use(
            _TRAINER,
            f"{_PYTORCH}.loops.fit_loop:_FitLoop",
            "_load_combined_loader_states on_iteration_done>=2.5 self._combined_loader self._restarting "
            "self._loaded_from_state_dict>=2.5 self._restart_stage>=2.5 self._resuming_from_checkpoint>=2.6 "
            "setup_data _should_reload_train_dl self._data_source",
        ),
        Use(
            _TRAINER,
            f"{_PYTORCH}.loops.training_epoch_loop:_TrainingEpochLoop",
            "on_run_start advance _should_check_val_fx self._results",
        ),
        Use(
            _TRAINER,
            f"{_CONNECTORS}.checkpoint_connector:_CheckpointConnector",
            "resume_start restore_model restore_datamodule restore_callbacks restore_training_state "
            "self._loaded_checkpoint self._hparams_name",
        ),
        Use(
            _TRAINER,
            f"{_CONNECTORS}.logger_connector:_LoggerConnector",
            "self._callback_metrics self._first_loop_iter self._current_fx",
        ),
        Use(_TRAINER, f"{_PYTORCH}.strategies.launchers", "_MultiProcessingLauncher"),
        Use(_TRAINER, _RESULT, "_Metadata _Sync _ResultMetric"),
        Use(_TRAINER, f"{_RESULT}:_Sync", "_should"),
        Use(
            _TRAINER,
            f"{_PYTORCH}.callbacks:ModelCheckpoint",
            "file_exists self._last_global_step_saved self._last_checkpoint_saved",
        ),
        Use(_TRAINER, f"{_PYTORCH}.callbacks:LearningRateFinder", "self._early_exit"),
        Use(_TRAINER, f"{_PYTORCH}.callbacks:BatchSizeFinder", "self._early_exit"),
        Use(_TRAINER, "lightning.fabric.loggers.csv_logs:_ExperimentWriter", "_check_log_dir_exists save self._fs"),
        Use(_TRAINER, "lightning.fabric.loggers:CSVLogger", "_get_next_version self._root_dir"),
        Use(_TRAINER, f"{_PYTORCH}.loggers:TensorBoardLogger", "_get_next_version"),
        Use(_TRAINER, "torchmetrics:Metric", "self._update_count self._defaults self._computed"),
        Use(_LOOP, "lightning.fabric.utilities.distributed:_DatasetSamplerWrapper", "self._sampler"),
        Use(_LOOP, "lightning.fabric.wrappers", "_FabricModule _FabricOptimizer _FabricDataLoader"),
        Use(_LOOP, "lightning.fabric.wrappers:_FabricModule", "self._forward_module"),
        Use(_LOOP, "lightning.fabric.wrappers:_FabricDataLoader", "self._dataloader self._num_iter_calls"),
    ),
)
_STANDALONE: Final = tuple(
    replace(use, owner=use.owner.replace(_PYTORCH, "pytorch_lightning").replace("lightning.fabric", "lightning_fabric"))
    for use in LIGHTNING.uses
)
LIGHTNING_PACKAGES: Final = {
    _PYTORCH: LIGHTNING,
    "lightning.fabric": LIGHTNING,
    "pytorch_lightning": replace(LIGHTNING, name="pytorch_lightning", uses=_STANDALONE),
    "lightning_fabric": replace(LIGHTNING, name="lightning_fabric", uses=_STANDALONE),
}
"""Lightning is published twice, with unrelated classes."""

PATCHES: Final = (
    Patch(
        "runtime/protect/frameworks/lightning/hooks.py",
        "Trainer.__init__ Trainer.fit",
        "Protect an unmodified script, or refuse it.",
        "interop/test_recovery.py",
    ),
    Patch(
        "runtime/protect/frameworks/lightning/integration.py",
        "_FitLoop._load_combined_loader_states _TrainingEpochLoop.on_run_start _TrainingEpochLoop.advance "
        "_CheckpointConnector.resume_start _CheckpointConnector.restore_model _CheckpointConnector.restore_datamodule "
        "_CheckpointConnector.restore_callbacks _CheckpointConnector.restore_training_state",
        "Commit between steps, continue at the restored batch, and load no checkpoint that the snapshot replaces.",
        "interop/test_recovery.py",
    ),
    Patch(
        "runtime/protect/frameworks/lightning/reloading.py",
        "_FitLoop.setup_data",
        "Follow the loader that reload_dataloaders_every_n_epochs creates.",
        "interop/test_recovery.py",
    ),
    Patch(
        "runtime/protect/frameworks/lightning/files.py",
        "ModelCheckpoint.file_exists",
        "Reuse the names of checkpoints from lost steps.",
        "interop/test_recovery.py",
    ),
)
