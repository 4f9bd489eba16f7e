"""The tested versions of transformers and TRL, and the private names and patches that its integration relies on."""

from dataclasses import replace
from typing import Final

from ....base.compat import framework_tables
from ....base.compat.features import FRAMEWORK_TRAINER, SKIPPED_WEIGHTS
from ....base.compat.library import Library, Use
from ....base.compat.patch_table import Patch

_TRAINER: Final = (FRAMEWORK_TRAINER,)

TRANSFORMERS: Final = replace(
    framework_tables.TRANSFORMERS,
    uses=(
        *framework_tables.TRANSFORMERS.uses,
        Use(
            _TRAINER,
            "transformers.trainer:Trainer",
            "_run_epoch _init_training_state _finalize_training get_resumed_dataloader>=5.25 self._tr_loss "
            "self._total_loss_scalar self._globalstep_last_logged self.current_flos self._initial_global_step>=5.20 "
            "self._initial_num_input_tokens_seen get_batch_samples _load_from_checkpoint",
        ),
        Use(_TRAINER, "transformers.trainer", "skip_first_batches<5.25"),
        Use((SKIPPED_WEIGHTS,), "transformers.modeling_utils", "_load_state_dict_into_zero3_model"),
    ),
)

TRL: Final = Library(
    "trl",
    "1.20",
    "1.20",
    tuple(
        Use(_TRAINER, f"{module}:{kind}", "self._step self._buffered_inputs", if_imported=module)
        for module, kind in (("trl.trainer.grpo_trainer", "GRPOTrainer"), ("trl.trainer.rloo_trainer", "RLOOTrainer"))
    ),
)

PATCHES: Final = (
    Patch(
        "runtime/protect/frameworks/transformers/hooks.py",
        "Trainer.train Trainer.hyperparameter_search",
        "Protect an unmodified script, or refuse it.",
        "interop/test_recovery.py",
    ),
    Patch(
        "runtime/protect/frameworks/transformers/integration.py",
        "Trainer._run_epoch Trainer._init_training_state Trainer._finalize_training Trainer.get_resumed_dataloader "
        "Trainer.get_batch_samples Trainer.log trainer.skip_first_batches",
        "Commit between steps, continue at the restored batch, and return the result of a finished training again.",
        "interop/test_recovery.py",
    ),
    Patch(
        "runtime/protect/frameworks/transformers/pretrained.py",
        "PreTrainedModel.from_pretrained modeling_utils._load_state_dict_into_zero3_model Parameter._is_hf_initialized",
        "Do not read the weights that a recovery restores.",
        "interop/test_protect_deepspeed.py",
    ),
    Patch(
        "runtime/protect/frameworks/transformers/initial_weights.py",
        "Accelerator.prepare FullyShardedDataParallelPlugin.cpu_ram_efficient_loading",
        "Do not convert or broadcast the weights that a recovery restores.",
        "gpu/test_sharded_frameworks.py",
    ),
)
