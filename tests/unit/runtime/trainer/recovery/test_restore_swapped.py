"""CheckFree+ recovery, with threads as ranks.

The edge layers and their optimizer state stay exact whichever rank is lost. For the blocks, the reference is a single
engine that trains in the swapped order, and to which the test applies the expected rebuild.
"""

from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.recovery.neighbours import NeighbourOptions
from holdfast.proto.recovery.resume_step import Impossible, Resume

from support.scripts.lossy import DIM, WORDS, Block, Pairs, Plain, Stepped
from support.threaded_job import ThreadedJob, assert_equal

pytestmark = pytest.mark.job

MICROBATCHES = 4


def arguments(stages: int, *, plain: bool = False, **more: Any) -> dict[str, Any]:
    """Return Trainer arguments with one block per stage, between an embedding and a head."""
    return {
        "layers": [lambda: nn.Embedding(WORDS, DIM), *[Block] * stages, lambda: nn.Linear(DIM, DIM, bias=False)],
        "loss": nn.functional.mse_loss,
        "optimizer": Stepped if plain else lambda parameters: torch.optim.AdamW(parameters, lr=0.01),
        "scheduler": lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
        "data": Pairs(words=True),
        "microbatch_size": 2,
        "microbatches": MICROBATCHES,
        "stages": stages,
        "neighbours": NeighbourOptions(rebuild="average"),
        **more,
    }


class Trained:
    """The part of the Trainer interface that Plain uses."""

    def __init__(self, worker: Any) -> None:
        self._worker = worker


def by_hand(stages: int, until: int, surgery: list[dict[str, Any]]) -> ThreadedJob:
    alone = ThreadedJob(1, "exact", **arguments(stages, plain=True, swap=True))
    surgeon = Plain(Trained(alone.workers[0]), surgery, [[1 + stage] for stage in range(stages)])  # type: ignore[arg-type]
    for step in range(1, until + 1):
        alone.train(step)
        surgeon.after(step)
    return alone


def lose(threaded: ThreadedJob, *faults: str) -> Resume:
    threaded.train(99, faults)
    decision = threaded.recover()
    assert isinstance(decision, Resume)
    return decision


@pytest.mark.parametrize(
    "stages",
    [
        pytest.param(4, marks=pytest.mark.long),
        5,
        pytest.param(6, marks=pytest.mark.long),
        pytest.param(12, marks=pytest.mark.long),
    ],
)
def test_each_rank_in_turn_is_replaced_and_the_edge_layers_stay_exact(stages: int) -> None:
    threaded = ThreadedJob(stages, "neighbours+", **arguments(stages))
    copies = {0: 1, 1: 0, stages - 2: stages - 1, stages - 1: stages - 2}
    surgery = []
    for stage in range(stages):
        point = ("forward:1", "backward:2", "exchange")[stage % 3]
        decision = lose(threaded, f"rank={stage},step={2 + stage},at={point}")
        assert decision.step == 1 + stage
        how = {"how": "copy", "of": copies[stage]} if stage in copies else {"how": "average"}
        surgery.append({"step": decision.step, "stage": stage, **how})
    threaded.train(stages + 3)
    assert_equal(threaded, by_hand(stages, stages + 3, surgery))


@pytest.mark.parametrize("point", ["user", "commit", "optimizer", "applied"])
def test_losing_the_first_stage_between_steps_loses_no_update_of_the_embedding(point: str) -> None:
    threaded = ThreadedJob(4, "neighbours+", **arguments(4))
    decision = lose(threaded, f"rank=0,step=4,at={point}")
    assert decision.step in (3, 4)
    threaded.train(6)
    assert_equal(threaded, by_hand(4, 6, [{"step": decision.step, "stage": 0, "how": "copy", "of": 1}]))


def test_both_ends_lost_at_once_come_back_each_from_its_own_side() -> None:
    threaded = ThreadedJob(6, "neighbours+", **arguments(6))
    decision = lose(threaded, "rank=0,step=3,at=user", "rank=5,step=3,at=user")
    assert "layer 0 taken from rank 1, copied from rank 1" in threaded.restored[0].note
    assert "copied from rank 4, layer 7 taken from rank 4" in threaded.restored[5].note
    threaded.train(5)
    surgery = [{"step": decision.step, "stage": stage, "how": "copy", "of": of} for stage, of in ((0, 1), (5, 4))]
    assert_equal(threaded, by_hand(6, 5, surgery))


def test_an_embedding_lost_with_its_shadow_is_an_error_that_names_it() -> None:
    threaded = ThreadedJob(6, "neighbours+", **arguments(6))
    threaded.train(99, ["rank=0,step=3,at=user", "rank=1,step=3,at=user"])
    failed = threaded.recover()
    assert isinstance(failed, Impossible)
    assert "no live rank has layer 0, nor a layer of the same kind" in failed.why


def test_ranks_cut_off_at_the_barrier_apply_the_step_to_shadows_too() -> None:
    threaded = ThreadedJob(4, "neighbours+", **arguments(4))
    threaded.deaf = {1: 3, 2: 3}  # both shadows
    threaded.train(9)
    assert threaded.recover().step == 3  # type: ignore[union-attr]
    threaded.train(6)
    assert_equal(threaded, by_hand(4, 6, []))


@pytest.mark.parametrize("replicas", [1, 2])
def test_swapped_stages_train_as_one_engine_in_the_same_order_and_not_as_a_chain(replicas: int) -> None:
    threaded = ThreadedJob(
        4 * replicas, "exact", **arguments(4, swap=True, shadows=True, replicas=replicas, clip_norm=0.05)
    )
    alone = ThreadedJob(1, "exact", **arguments(4, swap=True, clip_norm=0.05))
    chain = ThreadedJob(1, "exact", **arguments(1, clip_norm=0.05))
    for one in (threaded, alone, chain):
        one.train(4)
    assert_equal(threaded, alone)
    assert chain.losses != alone.losses
    assert [e.report.grad_norm for e in threaded.engines] == [alone.engines[0].report.grad_norm] * len(threaded.engines)  # type: ignore[union-attr]


def test_shadows_of_zero1_sharded_layers_have_the_complete_optimizer_state() -> None:
    threaded = ThreadedJob(8, "exact", **arguments(4, swap=True, shadows=True, replicas=2, zero=1))
    alone = ThreadedJob(1, "exact", **arguments(4, swap=True))
    for one in (threaded, alone):
        one.train(4)
    expected = alone.state()
    kept = {
        rank: {f"{entry.name}@{entry.state}": entry.tensor for entry in threaded.engines[rank].state.entries()}
        for rank in range(8)
    }
    torch.testing.assert_close(threaded.weights(), alone.weights(), rtol=0, atol=0)
    for name in ("0.weight@weight", "0.weight@exp_avg"):
        assert all(torch.equal(kept[rank][name], expected[name]) for rank in (1, 5))
    assert kept[0]["0.weight@exp_avg"].numel() < expected["0.weight@exp_avg"].numel()


def test_a_healthy_step_sends_one_gradient_of_each_edge_more_than_the_same_order_without_shadows() -> None:
    crews = [ThreadedJob(4, "exact", **arguments(4, swap=True)), ThreadedJob(4, "neighbours+", **arguments(4))]
    sent = []
    for threaded in crews:
        threaded.train(1)  # the first step also exchanges shapes
        before = [group.sent for group in threaded.groups.values()]
        threaded.train(4)
        sent.append([group.sent - was for group, was in zip(threaded.groups.values(), before, strict=True)])
    embedding, head, flag = WORDS * DIM * 4, DIM * DIM * 4, 1
    more = [b - a for a, b in zip(*sent, strict=True)]
    assert more == [3 * (embedding + flag), 0, 0, 3 * (head + flag)]
