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
