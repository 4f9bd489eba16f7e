"""Handles late and missing ranks in a script that runs several Trainers in sequence. No I/O.

    Trainer 1 ──▶ all ranks pass its final barrier ──▶ Trainer 2: the first rank begins it and waits for the others

Each trainer has its own steps, snapshots and checkpoints, and is identified by its position in the script. A
replacement process runs the script from the top. For each trainer that has already finished, it restores the final
state alone and trains nothing, until it reaches the trainer in which the other ranks are waiting.

The loops of a `protect()` script count as trainers too. There all ranks restart, and each catches up in this way.
"""

from collections.abc import Mapping
from dataclasses import replace

from holdfast.proto.messages.agent import StopJob
from holdfast.proto.messages.rank import LIVE, Form, Join, Participant
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition
from holdfast.proto.recovery.resume_step import Impossible

from ..state.actions import Action, Record
from ..state.join_checks import choose
from ..state.ranks import RankRecord


def catch_up(
    generation: int,
    rank: int,
    host: int,
    joined: Join,
    kept: Partition = INITIAL_PARTITION,
    *,
    overtaken: bool,
    last_step: int | None = None,
) -> list[Action]:
    """Give one rank the final state of a finished trainer.

    `overtaken` means that a later trainer has already run. `last_step` is the step of that state, if it is known.
    """
    decision = choose({rank: joined}, {}, solo=True)
    if isinstance(decision, Impossible) or decision.step < (1 if last_step is None else last_step):
        reason = (
            f"rank {rank} was lost together with its final state of the script's trainer {joined.trainer}: its host "
            "has no snapshot of it and there is no checkpoint; use --checkpoint-dir to make it available on every host"
        )
        return [StopJob(1, reason)]
    event = {"event": "caught_up", "rank": rank, "trainer": joined.trainer, "step": decision.step}
    member = Participant(rank, joined.incarnation, host, decision.sources.get(rank, LIVE))
    form = Form(generation, (member,), decision.step, solo=True, overtaken=overtaken, partition=kept, kept=kept)
    return [Record(event), replace(form, fresh=decision.fresh)]


def left_behind(ranks: Mapping[int, RankRecord], trainer: int) -> list[Action]:
    """Stop the job if ranks have exited before the trainer that others are in, because those would wait forever."""
    if trainer == 1:
        return []
    ended = {rank: record.trainer for rank, record in ranks.items() if record.ended and record.trainer < trainer}
    if not ended:
        return []
    exits = ", ".join(f"rank {rank} ended after trainer {last}" for rank, last in ended.items())
    return [StopJob(2, f"{exits}, others are in trainer {trainer}: all ranks must run the same trainers in order")]
