"""Makes a framework's loader yield the microbatches of the ranks that its training began with.

    4 ranks    rank 0: a e   rank 1: b f   rank 2: c g   rank 3: d h       steps: abcd efgh
    2 ranks    rank 0: a c e g             rank 1: b d f h                 accumulation 2

The libraries fill or cut the end of an epoch by the number of ranks, so their own samplers would give the last step
other samples. Invariant: on the original number of ranks the loader is not changed.
"""

import copy
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from torch.utils.data import BatchSampler, DistributedSampler

from holdfast.proto.global_batch import GlobalBatch, cannot_keep

from ...base import torch_compat
from ...base.data.loaders import name_of
from ...base.data.rebatching import Dealing, Redealt
from .introspection import has_fixed_order, has_indices, is_accelerates


def redeal_prepared(loader: Any, batch: GlobalBatch, rank: int, ranks: int, undo: ExitStack) -> GlobalBatch:
    """Adapt the DataLoader inside one of Accelerate's. Returns `batch` with its sizes. Raises ConfigError."""
    _check_indexed(loader)
    batcher = loader.batch_sampler
    if isinstance(batcher, Redealt):  # A subclass of the Trainer has returned the same loader again.
        return batch
    shards = 1
    if is_accelerates(batcher, "BatchSamplerShard"):
        if batcher.split_batches or not batcher.even_batches:
            raise cannot_keep("Accelerate has split_batches=True or even_batches=False: use its defaults")
        shards = batcher.num_processes
        batcher = batcher.batch_sampler
    _check_shares(batcher, shards, ranks)
    sampler = batcher.sampler
    if not has_fixed_order(sampler) or isinstance(sampler, DistributedSampler):
        raise cannot_keep(
            f"the order of a {name_of(sampler)} may depend on the ranks: use the Trainer's random or sequential sampler"
        )
    dealing = Dealing(samples=len(sampler), ranks=batch.ranks, size=batcher.batch_size, drop_last=batcher.drop_last)
    # Reading a SeedableRandomSampler to its end advances its epoch.
    return _redeal(loader, sampler, lambda: list(copy.copy(sampler)), dealing, batch, (rank, ranks), undo)


def redeal_distributed(
    loader: Any, batch: GlobalBatch, rank: int, ranks: int, undo: ExitStack, *, sampler: Any = None
) -> GlobalBatch:
    """Like redeal_prepared(), for a loader with a DistributedSampler, or one that should have `sampler`."""
    _check_indexed(loader)
    batcher = loader.batch_sampler
    if sampler is None:
        sampler = getattr(batcher, "sampler", batcher)
    if type(sampler) is not DistributedSampler:
        raise cannot_keep(
            f"the order of a {name_of(sampler)} may depend on the ranks: use a DistributedSampler, even on one rank"
        )
    _check_shares(batcher, sampler.num_replicas, ranks)

    def order() -> list[int]:
        complete = DistributedSampler[int](sampler.dataset, 1, 0, shuffle=sampler.shuffle, seed=sampler.seed)
        complete.set_epoch(sampler.epoch)
        return list(complete)

    dealing = Dealing(
        samples=len(loader.dataset),
        ranks=batch.ranks,
        size=batcher.batch_size,
        drop_last=batcher.drop_last,
        is_strided=True,
        cuts_shards=sampler.drop_last,
    )
    return _redeal(loader, sampler, order, dealing, batch, (rank, ranks), undo)


def _check_indexed(loader: Any) -> None:
    if not has_indices(loader):
        raise cannot_keep(
            "the loader does not show which samples a batch has: use torch's DataLoader over a dataset with indices"
        )


def _check_shares(batcher: Any, shards: int, ranks: int) -> None:
    if type(batcher) is not BatchSampler:
        raise cannot_keep("the loader does not form its batches with torch's BatchSampler: give it a batch_size")
    if shards != ranks:
        raise cannot_keep(f"the {ranks} ranks read {shards} shards of the data: use data parallelism only")


def _redeal(
    loader: Any,
    sampler: Any,
    order: Callable[[], Sequence[int]],
    dealing: Dealing,
    batch: GlobalBatch,
    place: tuple[int, int],
    undo: ExitStack,
) -> GlobalBatch:
    """Ranks that do not fit keep their loader. They are refused or restarted when they join the job."""
    rank, ranks = place
    if batch.microbatch_size not in (0, dealing.size):
        raise cannot_keep(
            f"the batch size of a rank was {batch.microbatch_size} and is {dealing.size} now: leave it unchanged"
        )
    batch = replace(batch, microbatch_size=dealing.size, epoch_batches=dealing.batch_count)
    if ranks != batch.ranks and batch.fits(ranks):
        undo.callback(_set_batch_sampler, loader, loader.batch_sampler)
        _set_batch_sampler(loader, Redealt(sampler, order, dealing, rank=rank, ranks=ranks))
    return batch


def _set_batch_sampler(loader: Any, batch_sampler: Any) -> None:
    vars(loader).update(batch_sampler=batch_sampler)  # A DataLoader refuses an assignment.
    if loader.persistent_workers:
        torch_compat.drop_persistent_workers(loader)
