"""Inexact recovery of lost stages, with threads as ranks.

The reference is a single engine that trains normally, and to whose layers the test applies the expected rebuild.
That is the paper's average; test_candidates.py covers the other candidates.
"""

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.recovery.fallback import Mode
from holdfast.proto.recovery.neighbours import NeighbourOptions
from holdfast.proto.recovery.resume_step import Impossible, Resume

from support.scripts.lossy import DIM, WORDS, Block, Pairs, Plain, Stepped, cuts
from support.threaded_job import ThreadedJob, assert_equal

pytestmark = pytest.mark.job


def arguments(split: list[int], *, edges: bool = False, plain: bool = False, replicas: int = 1) -> dict[str, Any]:
    layers: list[Any] = [Block for _ in range(sum(split) - 2 * edges)]
    if edges:
        layers = [lambda: nn.Embedding(WORDS, DIM), *layers, lambda: nn.Linear(DIM, DIM, bias=False)]
    return {
        "layers": layers,
        "loss": nn.functional.mse_loss,
        "optimizer": Stepped if plain else lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
        "scheduler": lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
        "data": Pairs(edges),
        "microbatch_size": 2,
        "microbatches": 4,
        "neighbours": NeighbourOptions(rebuild="average"),
        **({"stages": 1} if plain else {"stages": len(split), "split": split, "replicas": replicas}),
    }


class Trained:
    """The part of the Trainer interface that Plain uses."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker


def by_hand(split: list[int], until: int, surgery: list[dict[str, Any]], *, edges: bool = False) -> ThreadedJob:
    alone = ThreadedJob(1, "exact", **arguments(split, edges=edges, plain=True))
    surgeon = Plain(Trained(alone.workers[0]), surgery, cuts(split))  # type: ignore[arg-type]
    for step in range(1, until + 1):
        alone.train(step)
        surgeon.after(step)
    return alone


def lose(threaded: ThreadedJob, *faults: str, until: int = 99) -> Resume:
    threaded.train(until, faults)
    assert threaded.dead == {int(fault.partition(",")[0].partition("=")[2]) for fault in faults}
    decision = threaded.recover()
    assert isinstance(decision, Resume)
    assert not threaded.post.broken
    return decision


@pytest.mark.parametrize(
    "stages", [pytest.param(4, marks=pytest.mark.long), 6, pytest.param(12, marks=pytest.mark.long)]
)
def test_each_stage_in_turn_is_rebuilt_with_fresh_optimizer_state_and_a_higher_rate(stages: int) -> None:
    threaded = ThreadedJob(stages, "neighbours", **arguments([1] * stages))
    surgery = []
    for turn, stage in enumerate(range(stages)):
        lost_in = 2 + turn
        decision = lose(threaded, f"rank={stage},step={lost_in},at={('forward:1', 'backward:2', 'exchange')[turn % 3]}")
        assert decision.step == lost_in - 1
        ends = {0: 1, stages - 1: stages - 2}
        how = {"how": "copy", "of": ends[stage]} if stage in ends else {"how": "average"}
        surgery.append({"step": decision.step, "stage": stage, **how})
    threaded.train(stages + 3)
    assert_equal(threaded, by_hand([1] * stages, stages + 3, surgery))


@pytest.mark.parametrize("point", ["user", "forward:0", "backward:3", "exchange", "commit", "optimizer", "applied"])
def test_a_stage_lost_at_any_point_of_a_step_leaves_the_others_at_one_step(point: str) -> None:
    threaded = ThreadedJob(4, "neighbours", **arguments([2, 2, 2, 2]))
    decision = lose(threaded, f"rank=1,step=4,at={point}")
    assert decision.step in ((3, 4) if point in ("optimizer", "applied") else (3,))
    threaded.train(6)
    assert_equal(threaded, by_hand([2] * 4, 6, [{"step": decision.step, "stage": 1, "how": "average"}]))


@pytest.mark.parametrize("mode", ["neighbours", "exact"])
def test_ranks_interrupted_at_the_barrier_apply_the_step_with_the_bits_of_an_uninterrupted_run(mode: Mode) -> None:
    threaded = ThreadedJob(4, mode, keep_every=1, **arguments([1] * 4))
    threaded.deaf = {1: 3, 3: 3}
    threaded.train(9)
    assert [(engine.step, engine.roll_forward.ready_step) for engine in threaded.engines] == [
        (3, -1),
        (2, 3),
        (3, -1),
        (2, 3),
    ]
    decision = threaded.recover()
    assert isinstance(decision, Resume)
    assert decision.step == 3
    assert [source.kind for _, source in sorted(decision.sources.items())] == ["live", "ready", "live", "ready"]
    assert {engine.born for engine in threaded.engines} == {1}, "of the generation in which the others applied it"
    assert {engine.roll_forward.reported_step for engine in threaded.engines} == {3}
    threaded.train(6)
    assert_equal(threaded, by_hand([1] * 4, 6, []))
    assert [engine.lossy.since for engine in threaded.engines] == [0] * 4


class Counted(nn.Module):
    """Batch statistics change in the forward."""

    def __init__(self) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(DIM)
        self.linear = nn.Linear(DIM, DIM)

    def forward(self, h: torch.Tensor) -> torch.Tensor:
        return h + self.linear(self.norm(h))


class Stream:
    """An ordered stream of microbatches that saves its position."""

    def __init__(self) -> None:
        self.place = 0

    def __iter__(self) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        while True:
            self.place += 1
            generator = torch.Generator().manual_seed(self.place)
            yield torch.randn(2, DIM, generator=generator), torch.randn(2, DIM, generator=generator)

    def state_dict(self) -> dict[str, int]:
        return {"place": self.place}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.place = state["place"]


def test_buffers_data_position_and_loss_scale_are_rolled_forward_too() -> None:
    given = {**arguments([1] * 4), "layers": [Counted for _ in range(4)], "data": Stream(), "loss_scale": "dynamic"}
    threaded, whole = ThreadedJob(4, "neighbours", **given), ThreadedJob(4, "neighbours", **given)
    threaded.deaf = {0: 3, 2: 3}
    threaded.train(9)
    threaded.recover()
    for one in (threaded, whole):
        one.train(6)
    assert_equal(threaded, whole)
    assert [e.metadata()["data"] for e in threaded.engines] == [e.metadata()["data"] for e in whole.engines]
    assert [e.scaler.state_dict() for e in threaded.engines] == [e.scaler.state_dict() for e in whole.engines]


def test_a_replacement_resumes_with_the_current_data_position_and_statistics() -> None:
    given = {**arguments([1] * 4), "layers": [Counted for _ in range(4)], "data": Stream()}
    threaded = ThreadedJob(4, "neighbours", **given)
    lose(threaded, "rank=2,step=4,at=forward:0")
    left, mine, right = (threaded.engines[rank].state.modules[rank].norm for rank in (1, 2, 3))
    assert torch.equal(mine.num_batches_tracked, left.num_batches_tracked)
    low, high = (
        torch.minimum(left.running_mean, right.running_mean),
        torch.maximum(left.running_mean, right.running_mean),
    )
    assert bool(((low <= mine.running_mean) & (mine.running_mean <= high)).all())
    assert len({str(engine.metadata()["data"]) for engine in threaded.engines}) == 1
    threaded.train(6)
    assert len({str(engine.metadata()["data"]) for engine in threaded.engines}) == 1


def test_a_rank_cut_off_and_a_stage_lost_in_the_same_step() -> None:
    threaded = ThreadedJob(4, "neighbours", **arguments([1] * 4))
    threaded.deaf = {1: 3}
    threaded.train(9)
    threaded.dead = {2}  # it had applied the step
    decision = threaded.recover()
    assert isinstance(decision, Resume)
    assert decision.step == 3
    assert [source.kind for _, source in sorted(decision.sources.items())] == ["live", "ready", "neighbours", "live"]
    threaded.train(6)
    assert_equal(threaded, by_hand([1] * 4, 6, [{"step": 3, "stage": 2, "how": "average"}]))


@pytest.mark.parametrize("point", ["restore", "optimizer", "applied"])
def test_a_rank_may_die_before_or_while_it_applies_a_pending_step(point: str) -> None:
    threaded = ThreadedJob(4, "neighbours", **arguments([1] * 4))
    threaded.deaf = {1: 3, 2: 3, 3: 3}  # only rank 0 received the barrier's result
    threaded.train(9)
    threaded.recover([f"rank=3,step={2 if point == 'restore' else 3},at={point}"])
    assert threaded.dead == {3}
    decision = threaded.recover()
    assert isinstance(decision, Resume)
    assert decision.step == 3
    assert decision.sources[3].kind == "neighbours"
    threaded.train(5)
    assert_equal(threaded, by_hand([1] * 4, 5, [{"step": 3, "stage": 3, "how": "copy", "of": 2}]))


def test_a_second_stage_lost_while_the_first_is_rebuilt() -> None:
    threaded = ThreadedJob(4, "neighbours", **arguments([1] * 4))
    threaded.train(9, ["rank=2,step=4,at=forward:1"])
    threaded.recover(["rank=1,step=3,at=restore"])
    assert threaded.dead == {1}
    decision = threaded.recover()
    assert isinstance(decision, Resume)
    threaded.train(6)
    surgery = [{"step": 3, "stage": stage, "how": "depth", "from": [0, 3]} for stage in (1, 2)]
    assert_equal(threaded, by_hand([1] * 4, 6, surgery))


def test_two_stages_lost_at_once_each_come_back_from_their_own_neighbours() -> None:
    threaded = ThreadedJob(6, "neighbours", **arguments([1] * 6))
    assert lose(threaded, "rank=1,step=3,at=user", "rank=3,step=3,at=user").step == 2
    threaded.train(5)
    surgery = [{"step": 2, "stage": stage, "how": "average"} for stage in (1, 3)]
    assert_equal(threaded, by_hand([1] * 6, 5, surgery))


def test_stages_of_different_lengths_are_interpolated_by_depth() -> None:
    split = [3, 3, 2, 2]
    threaded = ThreadedJob(4, "neighbours", **arguments(split))
    decision = lose(threaded, "rank=1,step=3,at=forward:0")
    threaded.train(5)
    assert_equal(threaded, by_hand(split, 5, [{"step": decision.step, "stage": 1, "how": "depth", "from": [2, 6]}]))


def test_a_lost_replica_is_restored_exactly_and_two_lost_replicas_are_rebuilt_identically() -> None:
    threaded = ThreadedJob(4, "neighbours", **arguments([1, 1], replicas=2))
    assert lose(threaded, "rank=1,step=3,at=forward:0").sources[1].kind == "peer"
    assert [engine.lossy.since for engine in threaded.engines] == [0] * 4
    lose(threaded, "rank=1,step=5,at=user", "rank=3,step=5,at=user")
    threaded.train(7)
    assert_equal(threaded, by_hand([1, 1], 7, [{"step": 4, "stage": 1, "how": "copy", "of": 0}]))
    assert [engine.lossy.since for engine in threaded.engines] == [5] * 4


def test_a_lost_embedding_without_a_copy_is_an_error_but_an_adjacent_inner_stage_is_rebuilt() -> None:
    threaded = ThreadedJob(4, "neighbours", **arguments([2, 1, 1, 2], edges=True))
    decision = lose(threaded, "rank=1,step=3,at=forward:0")
    assert "averaged from" in threaded.restored[1].note
    threaded.train(4)
    surgery = [{"step": decision.step, "stage": 1, "how": "depth", "from": [1, 3]}]
    assert_equal(threaded, by_hand([2, 1, 1, 2], 4, surgery, edges=True))
    threaded.train(9, ["rank=0,step=6,at=forward:0"])
    failed = threaded.recover()
    assert isinstance(failed, Impossible)
    assert failed.why == "stage 0 (rank 0): no live rank has layer 0, nor a layer of the same kind"


def test_a_single_stage_returns_to_its_older_snapshot_with_optimizer_state_even_for_the_embedding() -> None:
    split = [2, 1, 1, 2]
    threaded = ThreadedJob(4, "stale", keep_every=3, **arguments(split, edges=True))
    assert lose(threaded, "rank=0,step=6,at=backward:0").sources[0].step == 3
    assert lose(threaded, "rank=2,step=9,at=commit").sources[2].step == 6
    assert threaded.restored[2].note == "stage 2 went back alone to step 6 (2 steps old)"
    assert all(engine.lossy.boosts.since == {} for engine in threaded.engines), "its learning rate is the script's"
    threaded.train(10)
    surgery = [{"step": 5, "stage": 0, "how": "older", "from": 3}, {"step": 8, "stage": 2, "how": "older", "from": 6}]
    assert_equal(threaded, by_hand(split, 10, surgery, edges=True))
    assert len({engine.state.learning_rate for engine in threaded.engines}) == 1


def test_auto_takes_the_older_copy_of_one_lost_stage_and_the_neighbours_of_another() -> None:
    threaded = ThreadedJob(4, "auto", keep_every=2, **arguments([1] * 4))
    threaded.train(3)
    for rank in (0, 2, 3):
        threaded.kept[rank].clear()  # otherwise all ranks would roll back exactly to step 2
    decision = lose(threaded, "rank=1,step=4,at=backward:0", until=4)
    assert [source.kind for _, source in sorted(decision.sources.items())] == ["live", "stale", "live", "live"]
    threaded.kept, threaded.keep_every = {rank: {} for rank in range(4)}, 0
    assert lose(threaded, "rank=2,step=5,at=backward:0").sources[2].kind == "neighbours"
    threaded.train(6)
    surgery = [{"step": 3, "stage": 1, "how": "older", "from": 2}, {"step": 4, "stage": 2, "how": "average"}]
    assert_equal(threaded, by_hand([1] * 4, 6, surgery))


def test_a_healthy_step_sends_not_a_byte_more_than_one_of_an_exact_job() -> None:
    crews = [ThreadedJob(4, mode, **arguments([1] * 4)) for mode in ("exact", "neighbours")]
    for threaded in crews:
        threaded.train(1)  # the first step also exchanges shapes
    before = [[group.sent for group in threaded.groups.values()] for threaded in crews]
    for threaded in crews:
        threaded.train(4)
    sent = [
        [g.sent - b for g, b in zip(threaded.groups.values(), was, strict=True)]
        for threaded, was in zip(crews, before, strict=True)
    ]
    assert sent[0] == sent[1]
    assert min(sent[0]) > 0


def test_a_rebuilt_rank_reports_its_method_and_all_ranks_record_the_first_inexact_step() -> None:
    threaded = ThreadedJob(4, "neighbours", **arguments([1] * 4))
    lose(threaded, "rank=2,step=3,at=forward:0")
    assert threaded.formation.description == "stage 2 rebuilt from its neighbours"
    assert {engine.lossy.since for engine in threaded.engines} == {3}
    assert [restored.note[:34] for _, restored in sorted(threaded.restored.items())] == [
        "", "", "stage 2 is rebuilt: averaged from ", "",
    ]  # fmt: skip
    assert [engine.lossy.boosts.since for engine in threaded.engines] == [{}, {}, {2: 2}, {}]
