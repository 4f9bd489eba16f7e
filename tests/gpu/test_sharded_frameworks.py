"""FSDP1 and FSDP2 inside transformers and Lightning end as under torchrun, also where a recovery skips the weights."""

import json
import sys
from pathlib import Path

import pytest
import torch

from holdfast.runtime.base.compat.framework_tables import ACCELERATE

from support import jobs, warm
from support.gpus import require_gpus

SCRIPT = Path(jobs.__file__).parent / "scripts" / "sharded_frameworks.py"
KILLS = ["rank=1,step=8,at=commit", "rank=0,step=11,at=commit"]
pytestmark = pytest.mark.slow("real jobs with two kills")
long = pytest.mark.long


@pytest.fixture(autouse=True)
def pretrained(tmp_path, monkeypatch):
    from transformers import LlamaConfig, LlamaForCausalLM

    monkeypatch.setenv(warm.MODULES, warm.TRANSFORMERS)
    monkeypatch.setenv("USE_HUB_KERNELS", "0")  # On a GPU, transformers would download compiled kernels.
    torch.manual_seed(0)
    sizes = {"vocab_size": 65, "hidden_size": 16, "intermediate_size": 17, "num_attention_heads": 2}
    config = LlamaConfig(**sizes, num_hidden_layers=1, tie_word_embeddings=True)
    LlamaForCausalLM(config).bfloat16().save_pretrained(tmp_path / "pretrained")


def weights(folder):
    return [(folder / f"weights-{rank}").read_text() for rank in range(2)]


def recovers_as_under_torchrun(folder, framework, version, *use, options=()):
    """Returns the protected job."""
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", str(SCRIPT)]
    original = jobs.execute(folder / "original", [*command, framework, version, str(folder / "original"), *use])
    assert original.code == 0, original.err
    arguments = (framework, version, str(folder / "killed"), *use)
    ended = jobs.job(folder / "killed", 2, SCRIPT, *arguments, faults=KILLS, options=("--protect", *options))
    assert ended.code == 0, ended.err
    assert [event["exact"] for event in ended.events if event["event"] == "recovery"][-2:] == [True, True], ended.err
    assert [event["rank"] for event in ended.events if event["event"] == "rank_lost"] == [1, 0], ended.err
    assert weights(ended.folder) == weights(original.folder), ended.err
    return ended


@pytest.mark.parametrize(
    ("use", "broadcasts"),
    [("view", 1), pytest.param("callback", 3, marks=long), pytest.param("reference", 0, marks=long)],
)
def test_a_recovery_broadcasts_no_weights_unless_a_callback_reads_them_and_other_uses_get_their_values(
    use, broadcasts, tmp_path
):
    if not ACCELERATE.at_least("1.16"):  # Every process then loads the weights.
        broadcasts = 1 + len(KILLS)
    counted = recovers_as_under_torchrun(tmp_path, "transformers", "2", use).folder / "broadcasts"
    assert (counted.read_text().count("once") if counted.exists() else 0) == broadcasts


@long
def test_skipped_weights_combine_with_warm_standbys(tmp_path):
    ended = recovers_as_under_torchrun(tmp_path, "transformers", "2", options=("--warm-standbys",))
    assert "warm" in [event["source"] for event in ended.events if event["event"] == "rank_started"], ended.err


@long
@pytest.mark.parametrize(("framework", "version"), [("transformers", "1"), ("lightning", "1"), ("lightning", "2")])
def test_the_frameworks_other_kinds_of_fsdp_recover(framework, version, tmp_path):
    recovers_as_under_torchrun(tmp_path, framework, version)


@long
def test_a_job_that_keeps_its_global_batch_on_fewer_ranks_keeps_its_gradients_sharded(tmp_path):
    def printed(ended, label):
        assert ended.code == 0, ended.err
        return [line.partition(label)[2] for line in ended.out.splitlines() if label in line]

    require_gpus(4, "the script takes a GPU for each rank")
    script = Path(__file__).parents[1] / "interop" / "fixtures" / "kept_batch.py"
    fsdp = {"fsdp": True, "fsdp_config": {"version": 2}, "use_cpu": False}
    settings = f"arguments={json.dumps({**fsdp, 'gradient_accumulation_steps': 1, 'max_steps': 3})}"
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "4", str(script)]
    original = jobs.execute(tmp_path / "original", [*command, "transformers", settings])
    options = ("--protect", "--keep-global-batch", "--checkpoint-dir", "saved", "--resume", "latest")
    first = jobs.job(tmp_path / "kept", 4, script, "transformers", settings, "stop=1", options=options)
    found = printed(first, "STEP ")
    second = jobs.job(tmp_path / "kept", 2, script, "transformers", settings, options=options)
    found += printed(second, "STEP ")
    assert printed(second, "SHARDED ") == ["True", "True"]
    for step, expected in zip(map(json.loads, found), map(json.loads, printed(original, "STEP ")), strict=True):
        assert step["microbatches"] == expected["microbatches"]
        assert (step["loss"], step["weights"]) == pytest.approx((expected["loss"], expected["weights"]), rel=1e-5)
