"""protect() with DeepSpeed engines. The rows of test_stacks.py cover a kill under each stage and framework."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from holdfast.ckpt.tensors import load

from support import stacks
from support.stacks import DEEPSPEED, LIGHTNING, Stack

pytestmark = [pytest.mark.usefixtures("deepspeed"), pytest.mark.slow("jobs that import DeepSpeed")]


def loop(*arguments: str, ranks: int = 2) -> Stack:
    return Stack("zero", "", "zero.py", DEEPSPEED, options=(), arguments=arguments, ranks=ranks)


@pytest.mark.long
def test_a_restored_engine_trains_as_the_original_and_unsupported_ones_are_refused_by_name(tmp_path: Path) -> None:
    """On three ranks, because the sum of two gradients does not depend on their order."""
    job = stacks.original(replace(loop(ranks=3), script="../fixtures/deepspeed_restore.py"), tmp_path)
    report = json.loads(job.files["report.json"])
    for results in report["ranks"]:
        for name, result in results.items():
            assert result["found"] == result["expected"], name
            assert (result["differing"], result["changed"]) == ([], []), name
            assert {"weight", "buffer", "exp_avg", "exp_avg_sq"} <= set(result["states"]), name
            assert ("momentum_buffer" in result["states"]) == name.startswith("muon"), name
            skipped = [one[2] for one in result["found"]]
            assert (0 < skipped[0] < skipped[-1]) == name.endswith("fp16"), (name, skipped)
    for feature, message in report["refused"].items():
        assert feature in message
        assert "\n" not in message


@pytest.mark.long
def test_commits_between_updates_and_overflows_lose_nothing_in_two_kills(tmp_path: Path) -> None:
    stack = loop("--zero2", "--fp16", "--report-loss", ranks=3)
    original = stacks.original(stack, tmp_path / "original")
    killed = stacks.protected(stack, tmp_path / "killed", *stacks.kills(8, 15))
    assert json.loads(original.files["final.json"])["results"][1] > 0, "no step overflowed"
    assert killed.files == original.files, killed.output
    assert [(one["resume_step"] % 2, one["exact"]) for one in killed.of("recovery")] == [(0, True)] * 2, killed.output


@pytest.mark.long
def test_a_checkpoint_resumes_exactly_and_also_under_another_stage_and_world_size(tmp_path: Path) -> None:
    def checkpoints(name: str) -> tuple[str, ...]:
        return "--checkpoint-dir", str(tmp_path / name)

    original = stacks.original(loop("--zero3"), tmp_path / "original")
    stacks.protected(loop("--zero3", "--steps", "5"), tmp_path / "first", *checkpoints("a"))
    (first,) = (tmp_path / "a").glob("step-*")
    resumed = stacks.protected(loop("--zero3"), tmp_path / "second", "--resume", str(first))
    assert [one["resume_step"] for one in resumed.of("formed")] == [10]
    assert resumed.files == original.files, resumed.output

    other = loop("--zero1", "--steps", "6", ranks=3)
    stacks.protected(other, tmp_path / "third", "--resume", str(first), *checkpoints("b"))
    before, after = load(first), load(max((tmp_path / "b").glob("step-*")))
    assert before.keys() == after.keys()
    assert "transformer.h.0.attn.c_attn.weight" in before
    distances = [(before[name].float() - after[name].float()).abs().max() for name in before]
    assert 0 < torch.stack(distances).max() < 0.02, "one update moves a weight by about the learning rate"


@pytest.mark.long
def test_muon_resumes_from_a_checkpoint_and_survives_a_kill(tmp_path: Path) -> None:
    """Two ranks store the momentum of a matrix that they share."""
    stack = loop("--zero2", "--muon")
    original = stacks.original(stack, tmp_path / "original")
    stacks.protected(loop("--zero2", "--muon", "--steps", "5"), tmp_path / "first", "--checkpoint-dir", str(tmp_path))
    resumed = stacks.protected(
        stack, tmp_path / "second", "--resume", str(tmp_path / "step-00000010"), *stacks.kills(16)
    )
    assert [one["exact"] for one in resumed.of("recovery")] == [True], resumed.output
    assert resumed.files == original.files, resumed.output


@pytest.mark.long
def test_the_cpu_optimizer_is_protected_and_its_recovery_is_reported_as_inexact(tmp_path: Path) -> None:
    stack = loop("--zero2", "--cpu-adam")
    original = stacks.original(stack, tmp_path / "original")
    killed = stacks.protected(stack, tmp_path / "killed", *stacks.kills(16))
    (recovery,) = killed.of("recovery")
    assert (recovery["exact"], recovery["resume_step"] >= 12) == (False, True), killed.output
    assert "DeepSpeedCPUAdam rounds its bias correction differently" in killed.output
    expected, found = (json.loads(job.files["final.json"]) for job in (original, killed))
    assert (found["rng"], found["results"][:3]) == (expected["rng"], expected["results"][:3])
    assert found["results"][3] == pytest.approx(expected["results"][3], rel=0.02), "the last gradient norm"


@pytest.mark.parametrize("stage", ["--zero2", "--zero3"])
@pytest.mark.long
def test_lightnings_strategy_survives_a_kill(stage: str, tmp_path: Path) -> None:
    stack = Stack("zero_lightning", "", "zero_lightning.py", (*DEEPSPEED, *LIGHTNING), arguments=(stage,))
    original = stacks.original(stack, tmp_path / "original")
    killed = stacks.protected(stack, tmp_path / "killed", *stacks.kills(8))
    assert [(one["exact"], one["resume_step"] >= 4) for one in killed.of("recovery")] == [(True, True)], killed.output
    assert killed.files == original.files, killed.output


@pytest.mark.parametrize(
    ("flags", "switch", "loads"),
    [
        ((), "on", 1),
        pytest.param(("--reference",), "on", 1, marks=pytest.mark.long),
        pytest.param(("--reads-weights",), "on", 3, marks=pytest.mark.long),
        pytest.param((), "off", 3, marks=pytest.mark.long),
    ],
)
def test_a_recovery_under_zero3_loads_the_pretrained_weights_only_if_the_script_reads_them(
    flags: tuple[str, ...], switch: str, loads: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from transformers import GPT2Config, GPT2LMHeadModel

    monkeypatch.setenv("HOLDFAST_SKIP_LOADING", switch)
    sizes = {"vocab_size": 66, "n_positions": 16, "n_embd": 16, "n_layer": 2, "n_head": 2}
    GPT2LMHeadModel(GPT2Config(**sizes)).save_pretrained(tmp_path / "pretrained")
    stack = Stack("zero_trainer", "", "zero_trainer.py", DEEPSPEED, arguments=("--zero3", "--pretrained", *flags))
    original = stacks.original(stack, tmp_path / "original")
    killed = stacks.protected(stack, tmp_path / "killed", *stacks.kills(7, 11))
    assert [one["exact"] for one in killed.of("recovery")] == [True, True], killed.output
    assert killed.files == original.files, killed.output
    assert (tmp_path / "killed" / "loads").read_text().count("once") == loads, killed.output
    assert killed.output.count("the initial weights were restored without being loaded first") == 3 - loads
