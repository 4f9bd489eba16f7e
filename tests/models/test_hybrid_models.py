"""Real jobs rebuild each middle stage of a hybrid model from the averages of its neighbours' blocks."""

from pathlib import Path

import pytest

from support.jobs import job

SCRIPT = Path(__file__).resolve().parents[1] / "support" / "scripts" / "hybrid.py"


@pytest.mark.slow("four ranks that import transformers, and two failures")
@pytest.mark.parametrize("kind", ["qwen3_next", "gemma4_text", "jamba"])
def test_each_middle_stage_of_a_hybrid_model_is_averaged(tmp_path, kind):
    """With rebuild="average", a layer without a source would end the job."""
    faults = ["rank=1,step=3,at=backward", "rank=2,step=6,at=backward"]
    options = ("--recovery", "neighbours")
    ended = job(tmp_path, 4, SCRIPT, kind, "average", "8", faults=faults, options=options, deadline_s=600)
    assert ended.code == 0, ended.err
    recoveries = [event["inexact"] for event in ended.events if event["event"] == "recovery"]
    assert [list(ranks) for ranks in recoveries] == [["1"], ["2"]]
    for facts in (facts for ranks in recoveries for facts in ranks.values()):
        assert facts["chosen"] == "average"
        assert "averaged from" in facts["how"]
        assert "copied" not in facts["how"]
    (warning,) = (line for line in ended.err.splitlines() if "cannot rebuild" in line)
    assert "stage 0 (layer 0), stage 3 (layer " in warning
