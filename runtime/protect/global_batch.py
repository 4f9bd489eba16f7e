"""Finds the global batch that a training keeps, before its state is restored.

    a restarted rank        the coordinator has passed on what the job's first ranks reported
    a resumed job           the checkpoint has it, or else the layout of its position in the data
    otherwise               the training begins here, with the script's accumulation on the present ranks

A framework needs it that early, because it derives its number of steps and its schedule from the accumulation.
Invariant: without --keep-global-batch, a training that is not elastic is left alone until its number of ranks changes.
"""

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from holdfast.ckpt.remote.location import locate
from holdfast.ckpt.resume import open_start
from holdfast.ckpt.saver.step_selection import committed_steps, folder_of, still_exists
from holdfast.ckpt.universal.accounting import is_of_job
from holdfast.ckpt.universal.errors import CheckpointError, ObjectStoreError
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.global_batch import OR_CHANGE, CannotKeep, GlobalBatch, cannot_keep, decode
from holdfast.proto.rank_options import options_in

from ..base.rank.config import Identity
from ..base.rank.session import Session, identity_from_environment
from ..base.recovery.remap import Old
from ..base.recovery.roles import replicas_of
from .data.loop_state import LoopState
from .refusal import refuse
from .snapshot.sequence import repeats_script
from .state.registration import OWN_NAME
from .state.script_state import ScriptState

UNSUPPORTED: Final = (
    "--keep-global-batch needs the Trainer of transformers or Lightning, or a loop that passes accumulation= to "
    "holdfast.protect() and uses run.accumulation: remove the option"
)


@dataclass(frozen=True, slots=True)
class Keeping:
    """The batch that a training keeps, if any."""

    batch: GlobalBatch | None = None
    obstacle: str = "that needs the Trainer of transformers or Lightning, or accumulation= in holdfast.protect()"
    """Why it keeps none, as far as that matters in this launch."""


def is_required() -> bool:
    """Whether the job has --keep-global-batch."""
    return options_in(os.environ).keep_global_batch


def is_wanted() -> bool:
    """Whether the batch must not change unnoticed. Under another launcher, no option could allow that."""
    return env.OPTIONS in os.environ and not options_in(os.environ).no_keep_global_batch


def of_next_training(accumulation: int, ranks: int) -> GlobalBatch | Keeping:
    """Like kept_batch(), before a framework that trains on `ranks` joins the job."""
    if not is_wanted():
        return Keeping()
    try:
        identity = identity_from_environment(own_loop=True)
        if ranks != identity.world_size:
            raise cannot_keep(f"the framework uses {ranks} of the job's {identity.world_size} ranks: make it use all")
        return kept_batch(identity, Session.next_trainer(), accumulation)
    except CannotKeep as error:
        return _given_up(error)
    except ConfigError as error:
        refuse(str(error))


def adapted(found: GlobalBatch | Keeping, adapt: Callable[[GlobalBatch], GlobalBatch]) -> Keeping:
    """Apply a result of of_next_training(). `adapt` adds the loader's sizes, and changes nothing if it raises."""
    if isinstance(found, Keeping):
        return found
    try:
        return _if_it_fits(adapt(found), identity_from_environment(own_loop=True))
    except CannotKeep as error:
        return _given_up(error)


def of_own_loop(identity: Identity, trainer: int, accumulation: int | None) -> Keeping:
    """For a script that has passed this `accumulation` to protect(). Raises ConfigError."""
    if accumulation is None and is_required():
        raise ConfigError(UNSUPPORTED)
    if accumulation is None or not is_wanted():
        return Keeping()
    try:
        found = kept_batch(identity, trainer, accumulation, is_own_loop=True)
    except CannotKeep as error:
        return _given_up(error)
    return found if isinstance(found, Keeping) else _if_it_fits(found, identity)


def _given_up(error: CannotKeep) -> Keeping:
    if is_required():
        refuse(str(error))
    return Keeping(obstacle=error.reason)


def _if_it_fits(batch: GlobalBatch, identity: Identity) -> Keeping:
    """An elastic job uses only numbers of ranks that fit, so the bounds that the user has named must be among them."""
    options = options_in(os.environ)
    sizes = (options.min_ranks, options.max_ranks) if identity.elastic else (identity.world_size, options.max_ranks)
    unfit = [size for size in sizes if size and not batch.fits(size)]
    if not unfit or is_required():
        return Keeping(batch)
    if batch.ranks != identity.world_size and batch.fits(identity.world_size):  # It may be adapted to these ranks.
        return Keeping(batch)
    return Keeping(obstacle=batch.refusal(unfit[0]))


def kept_batch(
    identity: Identity, trainer: int, accumulation: int, *, is_own_loop: bool = False
) -> GlobalBatch | Keeping:
    """The batch of the script's training with that number. `accumulation` is the script's. Raises ConfigError."""
    for batch in decode(os.environ.get(env.GLOBAL_BATCHES, "[]")):
        if batch.trainer == trainer:
            return batch if batch.ranks else Keeping()
    saved = _saved_loop(identity, trainer)
    if saved is None:
        batch = GlobalBatch(ranks=identity.world_size, accumulation=accumulation, trainer=trainer)
    elif "global_batch" in saved:
        batch = replace(decode(saved["global_batch"])[0], trainer=trainer)
    else:
        layout = {} if is_own_loop else (saved["data"] or {}).get("layout", {})  # An own loop counts each batch.
        batch = GlobalBatch(
            ranks=saved["ranks"],
            accumulation=layout.get("accumulation", saved.get("accumulation", accumulation)),
            microbatch_size=layout.get("batch_size", 0),
            trainer=trainer,
        )
    if is_required():
        return batch
    ranks = {identity.world_size, batch.ranks, saved["ranks"] if saved else batch.ranks}
    if len(ranks) == 1 and not is_elastic(identity):
        return Keeping()
    if accumulation != batch.accumulation:
        raise cannot_keep(f"the accumulation was {batch.accumulation} and is {accumulation} now: leave it unchanged")
    return batch


def is_elastic(identity: Identity) -> bool:
    """Whether the user has allowed the number of ranks to change within the launch."""
    return identity.elastic or identity.max_ranks > 0


def check_batch(loop: LoopState, state: ScriptState, identity: Identity, layout: Mapping[str, int] | None) -> None:
    """Raise ConfigError if a launch on other ranks, which keeps no batch, would give a step more or fewer samples.

    The script may have divided its batch by the ranks itself. That shows only in the `layout` of a loop's loader.
    """
    if not loop.unkept_because or loop.ranks_before in (0, identity.world_size):
        return
    saved = (loop.position or {}).get("layout")
    if saved and layout:
        before = _step_samples(saved, loop.accumulation_before)
        now = _step_samples(layout, loop.accumulation)
    else:
        before = state.replicas_before * loop.accumulation_before
        now = replicas_of(state.metadata()) * loop.accumulation
    if before != now:
        change = f"on {identity.world_size} in place of {loop.ranks_before} ranks"
        raise ConfigError(
            f"{change}, a step would have {now / before:.3g} times its samples, and the global batch cannot be kept, "
            f"because {loop.unkept_because}. {OR_CHANGE}"
        )


def _step_samples(layout: Mapping[str, int], accumulation: int) -> int:
    """A script passes its accumulation to protect(), and a framework to its loader."""
    return layout["shards"] * max(layout["batch_size"], 1) * max(layout.get("accumulation", 1), accumulation)


def _newest(identity: Identity, trainer: int) -> str:
    steps = committed_steps(folder_of(identity.checkpoints, trainer), 1) if identity.checkpoints else {}
    return next(map(str, steps.values()), "")


def _saved_loop(identity: Identity, trainer: int) -> Mapping[str, Any] | None:
    """The LoopState in the checkpoint that the training resumes from, if there is one. See recovery/disk.py."""
    step, _, path = identity.resume.partition(":")
    if path and trainer > 1:
        path = _newest(identity, trainer)
    elif path and repeats_script() and not still_exists(locate(path), int(step)):  # It was pruned meanwhile.
        path = _newest(identity, trainer) or path
    if not path:
        return None
    try:
        checkpoint = open_start(path)
        slots = Old.of(checkpoint).slots.values() if is_of_job(checkpoint) else ()
    except ObjectStoreError:
        raise
    except CheckpointError as error:
        if not is_required():  # The restore reports it, or falls back on another step.
            return None
        raise ConfigError(f"--resume {path}: {error}") from None
    for metadata in slots:
        if OWN_NAME in metadata["user"]:
            loop: Mapping[str, Any] = metadata["user"][OWN_NAME]
            return loop
    if not is_required():
        return None
    raise cannot_keep(
        f"{path} is not from a protected script, and does not show its global batch: resume once without "
        "--keep-global-batch, with the original number of ranks"
    )
