"""The choice between the candidates for a lost stage, and the copies that need no estimate."""

import json
import math

import pytest

from holdfast.launcher.coordinator.recovery.record import Recovery
from holdfast.launcher.coordinator.state.exactness import Exactness
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.rank import Join, Restored, Source, TrainerJoin
from holdfast.proto.net.codec import of_proto, to_proto
from holdfast.proto.recovery.choice import RebuildChoice, loss_limit, prefers_older, swap_warning
from holdfast.proto.recovery.known import plan_routes
from holdfast.proto.recovery.neighbours import NeighbourOptions
from holdfast.proto.recovery.resume_step import Resume


@pytest.mark.parametrize(
    ("average", "older", "expected"),
    [
        (6.0, 4.2, True),
        (2.0, 1.99, False),
        (2.0, 2.5, False),
        (-2.0, -2.01, False),
        (-2.0, -3.0, True),
        (math.nan, 4.0, True),
        (4.0, math.nan, False),
    ],
)
def test_the_average_stays_unless_the_older_weights_are_clearly_better(
    average: float, older: float, expected: bool
) -> None:
    assert prefers_older(average, older) is expected


def test_the_loss_limit_grows_with_the_spread_between_batches_but_not_to_the_height_of_a_spike() -> None:
    assert loss_limit([4.0]) == pytest.approx(4.4)
    assert loss_limit([-4.0]) == pytest.approx(-3.6)
    assert loss_limit([3.5, 4.5]) == pytest.approx(5.9)
    assert loss_limit([2.0] * 15 + [10.0]) == pytest.approx(3.7)


def test_only_a_much_higher_loss_in_the_swapped_order_is_reported() -> None:
    assert "from 5.46 to 9.48" in swap_warning(5.46, 9.48)
    assert [swap_warning(4.85, swapped) for swapped in (4.0, 4.9, math.nan)] == [""] * 3


def test_an_unknown_way_to_rebuild_is_refused() -> None:
    with pytest.raises(ConfigError, match="rebuild must be 'best', 'average' or 'older', got 'initial'"):
        NeighbourOptions(rebuild="initial")  # type: ignore[arg-type]


def test_the_line_and_the_event_of_a_recovery_give_the_choice_and_the_losses() -> None:
    choice = RebuildChoice("checkpoint", {"average": math.inf, "checkpoint": 4.25}, checkpoint_step=50)
    decision, recovery = Resume(60, sources={0: Source("live"), 1: Source("neighbours")}), Recovery()
    recovery.formed(1, 60, Exactness().formed(decision, {0: 0, 1: 0}, {0: 0, 1: 1}))
    recovery.record(1, of_proto(Restored, to_proto(Restored(2, 60, note="how", choice=choice))))
    event, line = recovery.ended(2, 61, 2)
    assert line.endswith(
        "NOT exact: stage 1 rebuilt from its weights in the checkpoint of step 50 "
        "(loss on the current batch: average inf, checkpoint 4.25)"
    )
    assert json.loads(json.dumps(event["inexact"], allow_nan=False))["1"] == {
        "rung": "neighbours",
        "stage": 1,
        "chosen": "checkpoint",
        "losses": {"average": None, "checkpoint": 4.25},
        "checkpoint_step": 50,
        "how": "how",
    }


def test_a_rejected_choice_reaches_the_coordinator() -> None:
    join = Join(
        0,
        -1,
        (0,),
        {},
        of_trainer=TrainerJoin(rejected=RebuildChoice("initial", {"initial": 5.0}, unmatched=(0,), loss_limit=0.0)),
    )
    assert of_proto(Join, to_proto(join)) == join


@pytest.mark.parametrize(
    ("first", "last", "expected"),
    [
        (Source("live"), Source("stale", step=4), {(0, 1): {"1.w": "0.w"}}),
        (Source("neighbours"), Source("snapshot"), {(1, 0): {"0.w": "1.w"}}),
        (Source("stale", step=2), Source("stale", step=4), {(1, 0): {"0.w": "1.w"}}),
        (Source("stale", step=4), Source("stale", step=4), {}),
        (Source("neighbours"), Source("stale", step=0), {(1, 0): {"0.w": "1.w"}}),
        (Source("neighbours"), Source("neighbours"), {(0, 1): {"1.w": "0.w"}}),
    ],
)
def test_a_tied_weight_comes_from_its_best_copy(first: Source, last: Source, expected: object) -> None:
    sources = {0: first, 1: last}
    inexact = {r: {f"{r}.w", f"{r}.bias"} for r, source in sources.items() if source.kind in ("stale", "neighbours")}
    assert plan_routes(sources, [(0,), (1,)], [["0.w", "1.w"]], inexact) == expected
