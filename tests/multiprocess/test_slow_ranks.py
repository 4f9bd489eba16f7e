"""protect() names a slow rank, although the others wait for it inside their passes."""

from pathlib import Path

import pytest

from support import jobs


@pytest.mark.slow("70 steps that sleep")
@pytest.mark.parametrize("kind", ["ddp", "fsdp"])
def test_a_rank_at_half_speed_is_named_within_50_steps_and_one_that_evaluates_is_not(kind, tmp_path):
    script = Path(jobs.__file__).parent / "scripts" / "slow_rank.py"
    ended = jobs.job(tmp_path, 2, script, kind, faults=["rank=1,step=3,at=gather"])
    assert (ended.code, ended.err.count("has not fired")) == (0, 1), ended.err
    assert [event["rank"] for event in ended.events if event["event"] == "straggler"] == [1], ended.err


def named(folder, kind, phase, rank, *, workers=0):
    script = Path(jobs.__file__).parent / "scripts" / "slow_phase.py"
    options = ("--min-ranks", "1") if kind in ("replicas", "stages") else ()
    ended = jobs.job(folder, 2, script, kind, phase, str(rank), "70", str(workers), options=options)
    assert (ended.code, [event["event"] for event in ended.events].count("formed")) == (0, 1), ended.err
    found = [(event["rank"], event["phase"]) for event in ended.events if event["event"] == "straggler"]
    assert ended.err.count("times as long as expected") == len(found)
    return found


@pytest.mark.long
@pytest.mark.parametrize("phase", ["data", "optimizer", "script"])
@pytest.mark.parametrize("kind", ["ddp", "fsdp", "replicas"])
def test_a_slow_rank_is_named_once_with_its_phase(kind, phase, tmp_path):
    assert named(tmp_path, kind, phase, 1) == [(1, phase)]


@pytest.mark.long
def test_a_stage_with_a_slow_loader_is_named_and_keeps_its_layers(tmp_path):
    assert named(tmp_path, "stages", "data", 0) == [(0, "data")]


@pytest.mark.long
@pytest.mark.parametrize(("kind", "workers"), [("ddp", 0), ("stages", 0), ("stages", 1)])
def test_no_rank_is_named_if_all_loaders_are_slow(kind, workers, tmp_path):
    assert named(tmp_path, kind, "data", -1, workers=workers) == []
