"""The tested versions of torchtitan, and the private names and patches that its integration relies on."""

from typing import Final

from ....base.compat.features import FRAMEWORK_TRAINER
from ....base.compat.library import Library, Use
from ....base.compat.patch_table import Patch

_TRAINER: Final = (FRAMEWORK_TRAINER,)

TORCHTITAN: Final = Library(
    "torchtitan",
    "0.4",
    "0.4",
    (
        Use(_TRAINER, "torchtitan.trainer:Trainer", "should_continue_training microbatch_generator self.dataloader"),
        Use(
            _TRAINER,
            "torchtitan.trainer:TrainingEngine",
            "load_checkpoint save_checkpoint self.checkpointer self.optim self.model_parts self.num_completed_steps",
        ),
        Use(
            _TRAINER,
            "torchtitan.components.optim:Optim",
            "step self.config self.optimizers self.lr_schedulers self.ema",
        ),
        Use(_TRAINER, "torchtitan.trainer:TrainingEngine", "self.parallelism_context self.pp_schedule"),
        Use(_TRAINER, "torchtitan.trainer:TrainingEngine", "self.loss self.pp_has_last_stage"),
        Use(_TRAINER, "torchtitan.components.checkpointer.base:BaseCheckpointManager", "_find_load_step"),
        Use(_TRAINER, "torchtitan.trainer:Trainer", "self.metrics_processor"),
        Use(_TRAINER, "torchtitan.trainer:MetricsProcessor", "self.step_last_log self.logger"),
        Use(_TRAINER, "torchtitan.components.optim:Optim.Config", "self.enable_cuda_graph"),
    ),
)

PATCHES: Final = (
    Patch(
        "runtime/protect/frameworks/torchtitan/hooks.py",
        "Trainer.train",
        "Protect an unmodified script.",
        "titan/test_titan_resume.py",
    ),
    Patch(
        "runtime/protect/frameworks/torchtitan/integration.py",
        "Trainer.should_continue_training Trainer.microbatch_generator TrainingEngine.load_checkpoint "
        "TrainingEngine.save_checkpoint Optim.step BaseLogger.log",
        "Restore instead of loading, commit between steps, wait before a replay, and notice saves and logged values.",
        "titan/test_titan_resume.py",
    ),
)
