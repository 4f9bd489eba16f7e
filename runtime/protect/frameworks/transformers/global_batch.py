"""Keeps the global batch of transformers.Trainer, which derives its steps from the loader and the accumulation."""

from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any

from holdfast.proto.global_batch import GlobalBatch, cannot_keep

from ....base.objects.replacement import replace_until
from ...data.accelerate_loaders import is_prepared
from ...data.redealing import redeal_prepared
from ...global_batch import Keeping, adapted, of_next_training
from ...state.param_names import is_a
from .initial_weights import uses_fsdp2
from .trl_rollouts import has_rollouts


class KeptBatch:
    """Adapts the Trainer when it creates its training loader, until `undo` is closed."""

    def __init__(self, trainer: Any, undo: ExitStack) -> None:
        self._trainer = trainer
        self._undo = undo
        found = of_next_training(trainer.args.gradient_accumulation_steps, trainer.args.world_size)
        self.keeping = found if isinstance(found, Keeping) else Keeping(found)
        if self.keeping.batch is not None:
            self._original_loader = replace_until(undo, trainer, "get_train_dataloader", self._create_loader)

    def _create_loader(self) -> Any:
        loader = self._original_loader()
        self.keeping = adapted(self.keeping.batch or self.keeping, partial(self._redeal, loader))
        if self.keeping.batch is not None:
            self._accumulate(self.keeping.batch)
        return loader

    def _redeal(self, loader: Any, batch: GlobalBatch) -> GlobalBatch:
        args = self._trainer.args
        self._check(loader)
        return redeal_prepared(loader.base_dataloader, batch, args.process_index, args.world_size, self._undo)

    def _check(self, loader: Any) -> None:
        trainer = self._trainer
        if has_rollouts(trainer):
            raise cannot_keep(f"{type(trainer).__name__} generates its samples on each rank")
        mesh = getattr(trainer.accelerator, "parallelism_config", None)
        if mesh is not None and mesh.non_data_parallel_size > 1:
            raise cannot_keep("several ranks share each sample: use data parallelism only")
        if not is_prepared(loader):
            raise cannot_keep("the training loader is not from accelerator.prepare(): use the Trainer's own")
        if trainer.accelerator.dataloader_config.dispatch_batches:
            raise cannot_keep("Accelerate has dispatch_batches=True: use its default")

    def _accumulate(self, batch: GlobalBatch) -> None:
        trainer = self._trainer
        args = trainer.args
        accumulation = batch.accumulation_on(args.world_size)
        if accumulation == args.gradient_accumulation_steps:
            return
        self._undo.callback(vars(args).update, gradient_accumulation_steps=args.gradient_accumulation_steps)
        vars(args).update(gradient_accumulation_steps=accumulation)
        # A job with FSDP1 cannot change its number of ranks, and DeepSpeed never gets no_sync().
        if batch.accumulation == 1 and (uses_fsdp2(trainer) or is_a(trainer.model, "FSDPModule")):
            self._reduce_each_microbatch()
        if trainer.is_deepspeed_enabled:  # Its "auto" values were filled in when the Trainer was created.
            config = trainer.accelerator.state.deepspeed_plugin.deepspeed_config
            total = accumulation * args.world_size * batch.microbatch_size
            values = {"gradient_accumulation_steps": accumulation, "train_batch_size": total}
            self._undo.callback(config.update, {name: config.get(name, "auto") for name in values})
            config.update(values)

    def _reduce_each_microbatch(self) -> None:
        """Under no_sync(), FSDP2 keeps unsharded gradients, for which a job that did not accumulate has no memory."""
        accelerator = self._trainer.accelerator
        settings = {**accelerator.gradient_state.plugin_kwargs, "sync_each_batch": True}
        replace_until(self._undo, accelerator.gradient_state, "plugin_kwargs", settings)
        # The Trainer of transformers 4 ignores that setting.
        replace_until(self._undo, accelerator, "no_sync", lambda model: nullcontext())

    def warning(self) -> str:
        """Why the steps would weigh their samples differently on other ranks, or ""."""
        trainer = self._trainer
        batch = self.keeping.batch
        counts_tokens = trainer.model_accepts_loss_kwargs or trainer.compute_loss_func is not None
        if batch is None or not counts_tokens or trainer.args.average_tokens_across_devices:
            return ""
        if batch.ranks == trainer.args.world_size or trainer.args.world_size == 1:  # One rank may turn it off.
            return ""
        return (
            "warning: each rank divides its loss by its own number of tokens, so the loss differs from that on "
            f"{batch.ranks} ranks: set average_tokens_across_devices=True"
        )
