"""Ordinary scripts that use protect() end bit-identical to the uninterrupted run, wherever ranks are lost."""

import re
from collections import Counter
from pathlib import Path

import pytest

from support.protect_jobs import (
    KINDS,
    LONG,
    RANKS,
    Ended,
    different,
    run,
    seeded,
    unbroken_run,
)


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory: pytest.TempPathFactory) -> Ended:
    return unbroken_run(tmp_path_factory)


def leaves_no_trace(unbroken: Ended, broken: Ended, faults: list[str]) -> None:
    """Assert that each fault fired, no rank complained about another's fault, and the final results are unaffected."""
    assert different(unbroken.states, broken.states) == [], broken.output
    assert broken.seen == unbroken.seen
    lost = Counter(f"rank={event['rank']}" for event in broken.of("rank_lost"))
    assert lost == Counter(fault.partition(",")[0] for fault in faults), broken.output
    recoveries = broken.of("recovery")
    assert all(event["exact"] for event in recoveries)
    assert [event for event in recoveries if event["step_before"] - event["resume_step"] > 2] == []
    told = re.findall(r"\] rank \d+: (.*)", broken.output)
    assert [line for line in told if not re.search("injected|allocate memory|DataLoader worker", line)] == [], told


@pytest.mark.slow("ten failures, each of which starts all ranks again")
@pytest.mark.parametrize("seed", range(12 if LONG else 1))
def test_faults_at_any_point_leave_no_trace_in_weights_moments_losses_and_samples(
    unbroken: Ended, tmp_path: Path, seed: int
) -> None:
    faults = [*seeded(seed, RANKS), "rank=1,at=restore,kind=kill"]
    leaves_no_trace(unbroken, run(tmp_path, "--faults", ";".join(faults), arguments=("--skip-no-snapshot",)), faults)


@pytest.mark.slow("four jobs with nine failures each, and one without")
@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "kinds"),
    [(("--sharded",), KINDS), (("--workers", "1"), ("kill", "raise", "oom"))],
    ids=["FSDP2", "data that other processes load"],
)
def test_faults_leave_no_trace_on_four_ranks(
    tmp_path: Path, arguments: tuple[str, ...], kinds: tuple[str, ...]
) -> None:
    def ended(name: str, *options: str) -> Ended:
        (tmp_path / name).mkdir()
        return run(tmp_path / name, *options, ranks=4, arguments=arguments)

    unbroken = ended("unbroken")
    for seed in range(4):
        faults = seeded(seed, 4, kinds)
        leaves_no_trace(unbroken, ended(str(seed), "--faults", ";".join(faults)), faults)


@pytest.mark.long
def test_accumulated_gradients_are_accumulated_again(tmp_path: Path) -> None:
    def with_faults(name: str, *options: str) -> Ended:
        (tmp_path / name).mkdir()
        return run(tmp_path / name, *options, ranks=2, arguments=("--accumulate", "4"))

    unbroken = with_faults("unbroken")
    broken = with_faults("broken", "--faults", "rank=1,step=18,at=backward,kind=kill;rank=0,step=41,at=user,kind=kill")
    assert different(unbroken.states, broken.states) == [], broken.output
    assert broken.seen == unbroken.seen
    assert [event["resume_step"] % 4 for event in broken.of("recovery")] == [0, 0]


@pytest.mark.smoke
def test_three_ranks_with_several_buckets_end_bit_identical_after_a_kill(tmp_path: Path) -> None:
    def with_faults(name: str, *options: str) -> Ended:
        (tmp_path / name).mkdir()
        return run(
            tmp_path / name, *options, arguments=("--bucket-mb", "0.0002", "--steps", "12", "--skip-no-snapshot")
        )

    unbroken, faults = with_faults("unbroken"), ["rank=1,step=6,at=backward,kind=kill"]
    leaves_no_trace(unbroken, with_faults("broken", "--faults", *faults), faults)
    assert unbroken.seen[0]["buckets"] == 3


def test_a_model_from_build_ends_bit_identical_with_and_without_a_snapshot_to_restore(
    unbroken: Ended, tmp_path: Path
) -> None:
    faults = "rank=1,step=0,at=backward,kind=kill;rank=2,step=9,at=backward,kind=kill"
    broken = run(tmp_path, "--faults", faults, arguments=("--build",))
    assert different(unbroken.states, broken.states) == [], broken.output
    assert len(broken.of("rank_lost")) == 2


def test_an_epoch_loop_repeats_the_code_after_an_epoch_and_the_random_draws_before_it(tmp_path: Path) -> None:
    def with_faults(name: str, *options: str) -> Ended:
        (tmp_path / name).mkdir()
        return run(tmp_path / name, *options, script="epochs.py", ranks=2)

    unbroken = with_faults("unbroken")
    # In the middle of an epoch, between two epochs, and after the last one.
    at = ("rank=1,step=20,at=commit", "rank=0,step=30,at=applied", "rank=1,step=60,at=applied")
    broken = with_faults("broken", "--faults", ";".join(f"{one},kind=kill" for one in at))
    assert different(unbroken.states, broken.states) == [], broken.output
    assert broken.seen == unbroken.seen
    assert len(broken.of("recovery")) >= 2, broken.output


def test_a_wrapper_that_comes_after_protect_is_refused_in_one_line(tmp_path: Path) -> None:
    with pytest.raises(
        AssertionError, match=r"holdfast: error: call protect\(\) after DistributedDataParallel"
    ) as told:
        run(tmp_path, script="epochs.py", ranks=2, arguments=("--late",))
    assert "Traceback" not in str(told.value)


@pytest.mark.slow("six jobs")
def test_state_outside_of_state_dicts_is_restored(tmp_path: Path) -> None:
    def idioms(name: str, *options: str, arguments: tuple[str, ...] = ()) -> Ended:
        (tmp_path / name).mkdir()
        return run(tmp_path / name, *options, script="idioms.py", ranks=1, arguments=arguments)

    unbroken = idioms("unbroken")
    # In the epoch in which the state changes, and in a later one.
    faults = ("--faults", "rank=0,step=20,at=commit,kind=kill;rank=0,step=40,at=commit,kind=kill")
    broken = idioms("broken", *faults)
    assert different(unbroken.states, broken.states) == [], broken.output
    assert [event["exact"] for event in broken.of("recovery")] == [True, True]
    disk = ("--checkpoint-dir", str(tmp_path / "disk"), "--resume", "latest")
    idioms("half", *disk, arguments=("--steps", "30"))
    assert different(unbroken.states, idioms("resumed", *disk).states) == []
    unkept = idioms("unkept", *faults, arguments=("--unkept",))
    assert [event["exact"] for event in unkept.of("recovery")] == [True, True], unkept.output
    assert different(idioms("unkept unbroken", arguments=("--unkept",)).states, unkept.states) == []
