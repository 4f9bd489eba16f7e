"""Keeps the global batch of Lightning's Trainer, once it has its training loader and before it counts the batches."""

import os
from contextlib import ExitStack
from typing import Any

from torch.utils.data import DistributedSampler, RandomSampler, SequentialSampler

from holdfast.proto.global_batch import GlobalBatch, cannot_keep

from ...data.redealing import redeal_distributed
from ...global_batch import Keeping, adapted, of_next_training
from ...refusal import refuse
from .packages import package_of


def keep_batch(trainer: Any, undo: ExitStack) -> Keeping:
    """Adapt the loader and the settings that count batches, until `undo` is closed."""
    ranks = trainer.world_size
    loaders = trainer.fit_loop._combined_loader
    loader = loaders.flattened[0]

    def redeal(batch: GlobalBatch) -> GlobalBatch:
        _check(trainer)
        sampler = _sampler_of_several_ranks(loader) if ranks == 1 < batch.ranks else None
        return redeal_distributed(loader, batch, trainer.global_rank, ranks, undo, sampler=sampler)

    keeping = adapted(of_next_training(trainer.accumulate_grad_batches, ranks), redeal)
    if (batch := keeping.batch) is None:
        return keeping
    loaders.limits = len(loader)
    values = {"accumulate_grad_batches": batch.accumulation_on(ranks)}
    if isinstance(trainer.val_check_interval, int) and batch.fits(ranks):
        values["val_check_interval"] = max(trainer.val_check_interval * batch.ranks // ranks, 1)
    undo.callback(vars(trainer).update, {name: getattr(trainer, name) for name in values})
    vars(trainer).update(values)
    return keeping


def check_schedulers(trainer: Any) -> None:
    """Refuse a schedule that depends on the accumulation. The schedulers may be created after the loader."""
    if any(config.interval == "step" and config.frequency != 1 for config in trainer.lr_scheduler_configs):
        refuse(str(cannot_keep("a scheduler's frequency counts batches: set it to 1")))


def _check(trainer: Any) -> None:
    package = package_of(trainer)
    if not trainer.lightning_module.automatic_optimization:
        raise cannot_keep("the module accumulates its own gradients: use automatic optimization")
    if isinstance(trainer.strategy, package.strategies.DeepSpeedStrategy):
        raise cannot_keep("DeepSpeedStrategy counts its own batches: use DDP or FSDP")
    if any(isinstance(callback, package.callbacks.GradientAccumulationScheduler) for callback in trainer.callbacks):
        raise cannot_keep("a GradientAccumulationScheduler changes the batch: remove that callback")
    if trainer.reload_dataloaders_every_n_epochs:
        raise cannot_keep("reload_dataloaders_every_n_epochs replaces the loader: set it to 0")
    if isinstance(trainer.limit_train_batches, int) or trainer.limit_train_batches != 1:
        raise cannot_keep("limit_train_batches counts the batches of one rank: use max_steps or a smaller dataset")


def _sampler_of_several_ranks(loader: Any) -> DistributedSampler[int] | None:
    """The one that Lightning would put in the loader. The restored position shows whether its order is the same."""
    if type(getattr(loader, "sampler", None)) not in (RandomSampler, SequentialSampler):
        return None
    return DistributedSampler(loader.dataset, 1, 0, seed=int(os.environ.get("PL_GLOBAL_SEED", "0")))
