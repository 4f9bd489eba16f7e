"""A job with expert slices ends with the bits of one process, whatever fails and however many ranks it has."""

import sys
from functools import cache

import pytest
import torch

from support import jobs, warm
from support.large_jobs import EXPERTS, RESIZED_STEPS, assert_same, lose_a_host, lost, resize_with_kills, run

HOLDFAST = (sys.executable, "-m", "holdfast.launcher.cli")
MIXED = {"dtype": "bfloat16", "master_weights": True, "gradient_dtype": "float32", "checkpoint_activations": True}
BALANCED = ("--model", "deepseek_v3", "--steps", str(RESIZED_STEPS))
pytestmark = pytest.mark.slow("jobs of four ranks with several failures")


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    @cache
    def reference(*arguments, **config):
        return run(tmp_path_factory.mktemp("alone"), 1, EXPERTS | config, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(warm.MODULES, warm.TRANSFORMERS)
        yield reference


@pytest.mark.parametrize("zero", [2, pytest.param(3, marks=pytest.mark.long)])
def test_four_three_two_and_four_ranks_with_a_kill_in_each_exchange_and_in_a_move(zero, alone, tmp_path):
    ended = resize_with_kills(tmp_path, EXPERTS | {"zero": zero}, *BALANCED)
    assert_same(ended, alone(*BALANCED))
    assert ended.state()["2.model.layers.1.mlp.gate.e_score_correction_bias"].any()


def test_a_lost_host(alone, tmp_path, monkeypatch):
    assert_same(lose_a_host(tmp_path, monkeypatch, EXPERTS | {"zero": 3}, *BALANCED), alone(*BALANCED))


def test_a_run_resumes_in_another_layout_and_is_exported_and_replayed(alone, tmp_path):
    import transformers

    saving = ("--checkpoint-dir", str(saved := tmp_path / "saved"))
    run(tmp_path / "first", 3, EXPERTS, *BALANCED, "--steps", "10", options=saving)
    ended = run(tmp_path / "second", 2, EXPERTS | {"zero": 3}, *BALANCED, options=(*saving, "--resume", "latest"))
    assert len(ended.told()) == RESIZED_STEPS - 10
    assert_same(ended, alone(*BALANCED), exports=["model"])
    exported = jobs.execute(tmp_path, [*HOLDFAST, "ckpt", "export", str(saved), str(tmp_path / "exported")])
    assert exported.code == 0, exported.err
    folders = (alone(*BALANCED).folder / "out" / "model", tmp_path / "exported")
    states = [transformers.AutoModelForCausalLM.from_pretrained(folder).state_dict() for folder in folders]
    torch.testing.assert_close(*states, rtol=0, atol=0)
    replayed = jobs.execute(tmp_path, [*HOLDFAST, "replay", str(tmp_path / "first"), "--step", "2"])
    assert "bit-identical to the record in 2 of 2 steps" in replayed.out, replayed.out + replayed.err


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "config", "options"),
    [
        ((), {}, ("--snapshot-every", "auto")),
        (("--meta", "--wrap-blocks"), {"accumulate": 5, "zero": 3}, ("--transport", "gloo")),
        ((), MIXED, ("--snapshot-every", "5")),
    ],
    ids=["auto", "meta", "mixed"],
)
def test_with_other_features(arguments, config, options, alone, tmp_path):
    arguments += ("--model", "qwen3_moe", "--steps", "9")  # A rank that restores alone cannot validate.
    faults = ["rank=2,step=4,at=combine-backward,kind=loop", "rank=1,step=7,at=backward,kind=nan"]
    ended = run(tmp_path, 3, EXPERTS | config, *arguments, "--die-after-the-loop", "0", options=options, faults=faults)
    assert lost(ended) == [2, 0]
    assert_same(ended, alone(*arguments, **config))
