"""A script that trains several times, one Trainer after the other: who comes late, and who will not come. Pure.

    Trainer 1 ──▶ all ranks pass its last barrier ──▶ Trainer 2: the first rank begins it, the others are waited for

Each has steps, snapshots and checkpoints of its own, and is known by its number in the script. A process that replaces
one of a later trainer runs the script from the top. What it joins there is over: it gets the last state of that by
itself, trains nothing, and comes on to where the others wait. Not here: generations (membership.py).
"""

from __future__ import annotations

from collections.abc import Mapping

from holdfast.proto.messages import Form, Join, Participant, StopJob
from holdfast.proto.plan import AT_FIRST, Partition
from holdfast.proto.recovery.resume_step import Impossible

from .actions import Action, Record
from .join_checks import choose
from .ranks import RankRecord


def catch_up(
    generation: int, rank: int, host: int, joined: Join, kept: Partition = AT_FIRST, *, overtaken: bool
) -> list[Action]:
    """The last state of a trainer that is over, for one rank. `overtaken`: others have trained with the next one."""
    decision = choose({rank: joined}, {}, solo=True)
    if isinstance(decision, Impossible) or decision.fresh:
        reason = (
            f"rank {rank} was lost, and with it its state after the script's trainer {joined.trainer}, which was over: "
            "no snapshot of it on its host, no checkpoint. --checkpoint-dir keeps it for every host"
        )
        return [StopJob(1, reason)]
    event = {"event": "caught_up", "rank": rank, "trainer": joined.trainer, "step": decision.step}
    member = Participant(rank, joined.incarnation, host, decision.sources[rank])
    form = Form(generation, (member,), decision.step, solo=True, overtaken=overtaken, partition=kept, kept=kept)
    return [Record(event), form]


def left_behind(ranks: Mapping[int, RankRecord], trainer: int) -> list[Action]:
    """Stop the job if ranks have ended without the trainer that others are in: these would wait for ever."""
    if trainer == 1:
        return []
    ended = {rank: record.trainer for rank, record in ranks.items() if record.ended and record.trainer < trainer}
    if not ended:
        return []
    who = ", ".join(f"rank {rank} ended after trainer {last}" for rank, last in ended.items())
    return [StopJob(2, f"{who}, others are in trainer {trainer}: all ranks must run the same trainers, in one order")]
