"""`--keep-ranks`: only the lost rank of a protect() script is replaced, or else all ranks restart."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from support.protect_jobs import Ended, assert_only_lost_ranks_were_replaced, different, run

KILL = "rank=1,step=4,at=backward"
POINTS = ("forward", "backward", "exchange:1", "optimizer", "user", "exchange:3", "applied", "evaluation", "commit")


def job(folder: Path, *faults: str, arguments: tuple[str, ...], ranks: int = 4, script: str = "guarded.py") -> Ended:
    """The run without faults has torch's own process groups."""
    folder.mkdir()
    options = ("--keep-ranks", "--max-restarts", str(len(faults)), "--faults", ";".join(faults)) if faults else ()
    return run(folder, *options, script=script, ranks=ranks, arguments=arguments)


def kills(count: int, seed: int) -> list[str]:
    """One kill in every third step, from the first step to the last one. Ranks and points take turns."""
    chance = random.Random(seed)
    ranks = [rank for _ in range(count) for rank in chance.sample(range(4), 4)]
    points = [point for _ in range(count) for point in chance.sample(POINTS, len(POINTS))]
    points[0] = chance.choice(("backward", "exchange:1", "optimizer"))
    return [f"rank={ranks[number]},step={1 + 3 * number},at={points[number]}" for number in range(count)]


@pytest.mark.slow("two jobs of four ranks, one of them with kills")
@pytest.mark.parametrize("count", [3, pytest.param(30, marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_three_processes_outlive_each_kill_and_the_result_is_that_of_the_unbroken_run(
    tmp_path: Path, kind: str, count: int
) -> None:
    arguments = ("--steps", str(3 * count - 2), *(["--sharded"] if kind == "fsdp" else []))
    broken = job(tmp_path / "broken", *kills(count, seed=count + len(kind)), arguments=arguments)
    assert_only_lost_ranks_were_replaced(broken, count)
    assert different(job(tmp_path / "unbroken", arguments=arguments).states, broken.states) == []
    assert {one["outcome"] for one in broken.of("recovery")} <= {"verified", "restored"}
    assert any(one["outcome"] == "verified" for one in broken.of("recovery"))
    assert broken.output.count("the other ranks kept running") == count


@pytest.mark.long
@pytest.mark.parametrize("variant", [("--epochs", "2"), ("--workers", "2"), ("--every", "3")], ids="".join)
def test_ranks_stay_in_other_kinds_of_loop(tmp_path: Path, variant: tuple[str, ...]) -> None:
    faults = ("rank=1,step=1,at=optimizer", "rank=0,step=6,at=backward", "rank=2,step=14,at=commit")
    arguments = ("--steps", "14", *variant)
    broken = job(tmp_path / "broken", *faults, arguments=arguments)
    assert_only_lost_ranks_were_replaced(broken, len(faults))
    assert different(job(tmp_path / "unbroken", arguments=arguments).states, broken.states) == []


@pytest.mark.long
def test_a_warm_standby_replaces_the_lost_rank(tmp_path: Path) -> None:
    options, arguments = ("--keep-ranks", "--warm-standbys", "--faults", KILL), ("--steps", "7")
    broken = run(tmp_path, *options, script="guarded.py", ranks=2, arguments=(*arguments, "--await-standbys"))
    assert_only_lost_ranks_were_replaced(broken, 1)
    assert broken.of("rank_started")[-1]["source"] == "warm"
    assert different(job(tmp_path / "unbroken", arguments=arguments, ranks=2).states, broken.states) == []


def interrupted_parts(folder: Path, arguments: str, *points: int, first: int = 4) -> Ended:
    """Run guarded_parts.py with a kill in every third step, and compare the result with the unbroken run's."""
    faults = [f"rank={number % 2},step={first + 3 * number},at=exchange:{at}" for number, at in enumerate(points)]
    given = ("--steps", str(first + 3 * len(points)), "--parts", *arguments.split())
    broken = job(folder / "broken", *faults, arguments=given, ranks=2, script="guarded_parts.py")
    unbroken = job(folder / "unbroken", arguments=given, ranks=2, script="guarded_parts.py")
    assert different(unbroken.states, broken.states) == [], broken.output
    return broken


@pytest.mark.parametrize(
    ("parts", "points"),
    [
        pytest.param("bare", (0,), marks=pytest.mark.long),
        pytest.param("distilled", (1, 4, 7), marks=pytest.mark.long),
        ("accumulating static", (0, 2, 10, 17)),
        pytest.param("compressed exchanging", (1, 11, 13), marks=pytest.mark.long),
    ],
)
def test_an_interrupted_step_leaves_nothing_behind(tmp_path: Path, parts: str, points: tuple[int, ...]) -> None:
    assert_only_lost_ranks_were_replaced(interrupted_parts(tmp_path, parts, *points), len(points))


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "step", "why"),
    [
        ("unwrapped", 4, "that is not protected"),
        ("accumulating --stream", 1, "cannot go back to its start"),
        ("regrouping", 1, "has created a process group"),
    ],
)
def test_all_ranks_restart_for_what_cannot_be_reset(tmp_path: Path, arguments: str, step: int, why: str) -> None:
    (recovery,) = interrupted_parts(tmp_path, arguments, 0, first=step).of("recovery")
    assert why in recovery["why_not_kept"]


FALLBACKS = [
    (("--flaw", "outside"), (KILL,), "rank 0 was interrupted outside run.guard()"),
    (("--flaw", "no-guard"), (KILL,), "runs its steps without run.guard()"),
    (("--flaw", "stuck"), (KILL,), "rank 0 did not rejoin within 3 s"),
    (("--flaw", "before-loop"), (KILL,), "communicates between protect() and its loop"),
    (("--flaw", "other-setup"), (KILL,), "the replacement of rank 1 was interrupted"),
    ((), (KILL, "rank=0,at=build"), "the replacement of rank 1 was interrupted"),
    (("--epochs", "2"), ("rank=1,step=15,at=backward",), "would have to go back to an earlier epoch"),
    ((), ("rank=1,step=4,kind=nan",), "the cause was not the loss of a single process"),
]


@pytest.mark.slow("two jobs, one of which restarts")
@pytest.mark.parametrize(
    ("variant", "faults", "why"), [FALLBACKS[0], *(pytest.param(*one, marks=pytest.mark.long) for one in FALLBACKS[1:])]
)
def test_all_ranks_restart_if_they_cannot_stay_and_no_consequence_counts_as_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variant: tuple[str, ...], faults: tuple[str, ...], why: str
) -> None:
    if "stuck" in variant:
        monkeypatch.setenv("HOLDFAST_REJOIN_TIMEOUT", "3")
    arguments = ("--steps", "7", *variant)
    broken = job(tmp_path / "broken", *faults, arguments=arguments, ranks=2)
    (recovery,) = broken.of("recovery")
    assert (recovery["kept_ranks"], recovery["exact"]) == ([], True)
    assert why in recovery["why_not_kept"]
    assert "Traceback" not in broken.output
    assert different(job(tmp_path / "unbroken", arguments=arguments, ranks=2).states, broken.states) == []


@pytest.mark.long
def test_verification_notices_a_variable_that_was_not_rolled_back(tmp_path: Path) -> None:
    broken = job(tmp_path / "broken", KILL, arguments=("--steps", "7", "--flaw", "unprotected"), ranks=2)
    (recovery,) = broken.of("recovery")
    assert (recovery["kept_ranks"], recovery["outcome"]) == ([0], "differs")
