"""The tested versions of transformers and TRL, and the private names and patches that its integration relies on."""

from dataclasses import replace
from typing import Final

from ....base.compat import framework_tables
from ....base.compat.features import FRAMEWORK_TRAINER, SKIPPED_WEIGHTS
from ....base.compat.library import Library, Use
from ....base.compat.patch_table import Patch

_TRAINER: Final = (FRAMEWORK_TRAINER,)
_GRPO: Final = "trl.trainer.grpo_trainer"
_RLOO: Final = "trl.trainer.rloo_trainer"

TRANSFORMERS: Final = replace(
    framework_tables.TRANSFORMERS,
    uses=(
        *framework_tables.TRANSFORMERS.uses,
        Use(
            _TRAINER,
            "transformers.trainer:Trainer",
            "_run_epoch>=5.3 _init_training_state>=5.3 _finalize_training>=5.3 self._tr_loss>=5.3 _load_best_model<5.3 "
            "get_resumed_dataloader>=5.25 self._initial_global_step>=5.20 self._initial_num_input_tokens_seen>=5.3 "
            "self._total_loss_scalar self._globalstep_last_logged self.current_flos get_batch_samples "
            "_load_from_checkpoint _load_optimizer_and_scheduler _load_scaler _load_callback_state _load_rng_state",
        ),
        Use(_TRAINER, "transformers.trainer_callback:TrainerState", "best_global_step"),
        Use(_TRAINER, "transformers.trainer", "skip_first_batches<5.25 deepspeed_load_checkpoint"),
        Use((SKIPPED_WEIGHTS,), "transformers.modeling_utils", "_load_state_dict_into_zero3_model>=5.3"),
    ),
)
LOOP_VARIABLES: Final = (
    *("tr_loss", "epoch", "epochs_trained", "num_train_epochs", "epoch_dataloader", "len_dataloader", "steps_in_epoch"),
    *("step", "update_step", "steps_trained_in_current_epoch", "resume_from_checkpoint", "metrics"),
)
"""Of Trainer._inner_training_loop() before 5.3. They are checked in the running call, which may be a subclass's."""

TRL: Final = Library(
    "trl",
    "0.18",
    "1.21",
    (
        Use(_TRAINER, f"{_GRPO}:GRPOTrainer", "self._step self._buffered_inputs", if_imported=_GRPO),
        Use(_TRAINER, f"{_GRPO}:GRPOConfig", "steps_per_generation", if_imported=_GRPO),
        Use(_TRAINER, f"{_RLOO}:RLOOTrainer", "self._step>=0.22 self._buffered_inputs>=0.22", if_imported=_RLOO),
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
        "Trainer.get_resumed_dataloader Trainer.get_batch_samples trainer.skip_first_batches "
        "trainer.deepspeed_load_checkpoint Trainer._load_from_checkpoint Trainer._load_optimizer_and_scheduler "
        "Trainer._load_scaler Trainer._load_callback_state Trainer._load_rng_state",
        "Commit between steps, skip batches without reading them, and do without a state that a restore replaces.",
        "interop/test_recovery.py",
    ),
    Patch(
        "runtime/protect/frameworks/transformers/global_batch.py",
        "Trainer.get_train_dataloader Accelerator.no_sync GradientState.plugin_kwargs",
        "To keep the global batch, adapt the loader and the accumulation, and keep FSDP2's gradients sharded.",
        "interop/test_global_batch.py",
    ),
    Patch(
        "runtime/protect/frameworks/transformers/split_loop.py",
        "Trainer._run_epoch Trainer._init_training_state Trainer._finalize_training Trainer.log",
        "Continue at the restored batch, and return the result of a finished training again.",
        "interop/test_recovery.py",
    ),
    Patch(
        "runtime/protect/frameworks/transformers/inline_loop.py",
        "CallbackHandler.on_train_begin CallbackHandler.on_epoch_begin Trainer.get_batch_samples "
        "Trainer._load_best_model Trainer.log",
        "The same before transformers 5.3, by setting local variables of its loop.",
        "interop/test_own_resume.py",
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
