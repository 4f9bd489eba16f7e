"""Finds the global batch that a training keeps under --keep-global-batch, before its state is restored.

    a restarted rank        the coordinator has passed on what the job's first ranks reported
    a resumed job           the checkpoint has it, or else the layout of its position in the data
    otherwise               the training begins here, with the script's accumulation on the present ranks

A framework needs it that early, because it derives its number of steps and its schedule from the accumulation.
"""

import os
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from holdfast.ckpt.remote.location import locate
from holdfast.ckpt.resume import open_start
from holdfast.ckpt.saver.step_selection import committed_steps, folder_of, still_exists
from holdfast.ckpt.universal.accounting import is_of_job
from holdfast.ckpt.universal.errors import CheckpointError, ObjectStoreError
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.global_batch import GlobalBatch, cannot_keep, decode
from holdfast.proto.rank_options import options_in

from ..base.rank.config import Identity
from ..base.rank.session import Session, identity_from_environment
from ..base.recovery.remap import Old
from .refusal import refuse
from .snapshot.sequence import repeats_script
from .state.registration import OWN_NAME

UNSUPPORTED: Final = (
    "--keep-global-batch needs the Trainer of transformers or Lightning, or a loop that passes accumulation= to "
    "holdfast.protect() and uses run.accumulation: remove the option"
)


def is_wanted() -> bool:
    """Whether the job has the option."""
    return options_in(os.environ).keep_global_batch


def of_next_training(accumulation: int, ranks: int) -> GlobalBatch | None:
    """Like kept_batch(), before a framework that trains on `ranks` joins the job. None without the option."""
    if not is_wanted():
        return None
    try:
        identity = identity_from_environment(own_loop=True)
        if ranks != identity.world_size:
            raise cannot_keep(f"the framework uses {ranks} of the job's {identity.world_size} ranks: make it use all")
        return kept_batch(identity, Session.next_trainer(), accumulation)
    except ConfigError as error:
        refuse(str(error))


def kept_batch(identity: Identity, trainer: int, accumulation: int, *, is_own_loop: bool = False) -> GlobalBatch:
    """The batch of the script's training with that number. `accumulation` is the script's. Raises ConfigError."""
    for batch in decode(os.environ.get(env.GLOBAL_BATCHES, "[]")):
        if batch.trainer == trainer:
            return batch
    saved = _saved_loop(identity, trainer)
    if saved is None:
        return GlobalBatch(ranks=identity.world_size, accumulation=accumulation, trainer=trainer)
    if "global_batch" in saved:
        return replace(decode(saved["global_batch"])[0], trainer=trainer)
    layout = {} if is_own_loop else (saved["data"] or {}).get("layout", {})  # An own loop counts each batch as a step.
    return GlobalBatch(
        ranks=saved["ranks"],
        accumulation=layout.get("accumulation", accumulation),
        microbatch_size=layout.get("batch_size", 0),
        trainer=trainer,
    )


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
    except ObjectStoreError:
        raise
    except CheckpointError as error:
        raise ConfigError(f"--resume {path}: {error}") from None
    slots = Old.of(checkpoint).slots.values() if is_of_job(checkpoint) else ()
    for metadata in slots:
        if OWN_NAME in metadata["user"]:
            loop: Mapping[str, Any] = metadata["user"][OWN_NAME]
            return loop
    raise cannot_keep(
        f"{path} is not from a protected script, and does not show its global batch: resume once without the option, "
        "with the original number of ranks"
    )
