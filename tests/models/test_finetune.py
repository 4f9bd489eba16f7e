"""examples/finetune.py on the real SmolLM2: two stages and two replicas, with two kills. Downloads 270 MB."""

import re
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from support import jobs

ROOT = Path(__file__).resolve().parents[2]
PLAIN, OURS = (ROOT / "examples" / name for name in ("finetune_plain.py", "finetune.py"))
ARGUMENTS = (str(ROOT / "LICENSE"), "--steps", "8", "--context", "32")


def losses(ended):
    assert ended.code == 0, ended.err
    return {int(step): float(loss) for step, loss in re.findall(r"^step (\d+) loss (\S+)$", ended.out, re.MULTILINE)}


@pytest.mark.slow("three runs of a model of 135 M parameters")
def test_a_pretrained_model_is_fine_tuned_through_two_kills_as_by_one_rank_and_by_the_plain_loop(tmp_path):
    plain, alone = (jobs.reference(tmp_path / s.stem, s, *ARGUMENTS, deadline_s=900) for s in (PLAIN, OURS))
    faults = ["rank=1,step=3,at=backward", "rank=2,step=6,at=forward"]
    killed = jobs.job(
        tmp_path / "job", 4, OURS, *ARGUMENTS, "--stages", "2", "--out", "out", faults=faults, deadline_s=900
    )
    assert losses(killed) == losses(alone) == pytest.approx(losses(plain), abs=1e-5, rel=0)
    assert list(losses(killed)) == list(range(1, 9))
    assert killed.started() == {0: 1, 1: 2, 2: 2, 3: 1}
    assert [event["outcome"] for event in killed.events if event["event"] == "recovery"] == ["exact"] * 2
    found, expected = (AutoModelForCausalLM.from_pretrained(one.folder / "out").state_dict() for one in (killed, alone))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert {tensor.dtype for tensor in found.values()} == {torch.float32}
    assert AutoTokenizer.from_pretrained(killed.folder / "out").chat_template
    print(
        "largest difference from the plain loop:", max(abs(losses(plain)[n] - losses(killed)[n]) for n in range(1, 9))
    )


@pytest.mark.slow("two runs of a model of 135 M parameters")
def test_dpo_with_lora_in_two_stages_has_a_plain_loops_losses_through_a_kill(tmp_path):
    script = ROOT / "tests" / "support" / "scripts" / "preferences.py"
    plain = losses(jobs.reference(tmp_path / "plain", script, "--plain", deadline_s=900))
    killed = jobs.job(tmp_path / "job", 2, script, faults=["rank=1,step=3,at=backward"], deadline_s=900)
    assert losses(killed) == pytest.approx(plain, abs=1e-6, rel=0)
    assert plain[4] < plain[1] - 1e-3
    assert [event["outcome"] for event in killed.events if event["event"] == "recovery"] == ["exact"]
