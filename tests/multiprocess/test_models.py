"""Real architectures under Trainer(model=...): every layout, with any kill, is bit-identical to one rank."""

import json
import sys
from pathlib import Path

import pytest
import torch

from holdfast.ckpt import tensors

from support import (
    jobs,
    warm,
    zoo,
)
from support.variants import LONG

HELPERS = Path(__file__).resolve().parents[1] / "support"


SCRIPT = HELPERS / "scripts" / "modeljob.py"
IN_CI = ("llama", "gemma3", "qwen3_vl")


@pytest.fixture(scope="module", autouse=True)
def shared_imports():
    """Importing transformers would take longer than most of these jobs."""
    models = [f"transformers.models.{name}.modeling_{name}" for name in IN_CI]
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(warm.MODULES, ",".join([warm.TRANSFORMERS, *models]))
        yield


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    names = (*zoo.NAMES, "qwen3_vl") if LONG else IN_CI
    return jobs.reference(tmp_path_factory.mktemp("alone"), SCRIPT, *names, "--save-at", "2")


def weights(ended, name):
    return torch.load(ended.folder / "out" / f"{name}.pt")


def history(ended, name, rank=0):
    return json.loads((ended.folder / "out" / f"{name}-rank-{rank}.json").read_text())


def assert_equal(found, expected):
    assert found.keys() == expected.keys()
    assert [name for name in expected if not torch.equal(found[name], expected[name])] == []


@pytest.mark.slow("a replacement builds all the models before its own again, so they are divided among jobs")
@pytest.mark.parametrize(
    "names",
    [
        IN_CI,
        pytest.param(("qwen3", *zoo.NAMES[3:6]), marks=pytest.mark.long),
        pytest.param(zoo.NAMES[6:], marks=pytest.mark.long),
    ],
    ids="-".join,
)
def test_every_architecture_over_three_stages_with_a_kill_ends_as_on_one_rank(alone, tmp_path, names):
    options = ("--max-restarts", "20")
    ended = jobs.job(tmp_path, 3, SCRIPT, *names, "--kill", options=options)
    assert ended.code == 0, ended.err
    assert sum(ended.started().values()) == 3 + len(names)
    for name in names:
        assert_equal(weights(ended, name), weights(alone, name))
        assert weights(alone, name).keys() == zoo.build(name).state_dict().keys()
        assert [row[0] for row in history(alone, name)] == [1, 2, 3, 4]
        assert [history(ended, name, rank) for rank in range(3)] == [history(alone, name)] * 3, name


@pytest.mark.slow("two jobs that import transformers")
def test_saved_and_exported_weights_load_in_transformers_and_a_checkpoint_resumes_in_another_layout(alone, tmp_path):
    import transformers

    def loaded(folder):
        model, report = transformers.AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
        assert not any(report.values())
        return model.state_dict()

    grid, run = json.dumps({"stages": 2, "replicas": 2, "zero": 1}), tmp_path / "checkpoints"
    options = ("--checkpoint-dir", str(run))
    faults = ["rank=3,step=2,at=backward", "rank=1,step=3,at=forward"]
    arguments = ("llama", "--steps", "3", "--save-at", "2", "--options", grid)
    first = jobs.job(tmp_path / "first", 4, SCRIPT, *arguments, options=options, faults=faults)
    assert first.code == 0, first.err
    assert_equal(loaded(first.folder / "out" / "llama-2"), loaded(alone.folder / "out" / "llama-2"))
    assert_equal(loaded(first.folder / "out" / "llama"), weights(first, "llama"))

    command = [sys.executable, "-m", "holdfast.launcher.cli", "ckpt", "export", str(run), "exported"]
    assert jobs.execute(tmp_path, command).code == 0
    assert_equal(loaded(tmp_path / "exported"), weights(first, "llama"))
    assert_equal(tensors.load(run), weights(first, "llama"))

    second = jobs.job(tmp_path / "second", 2, SCRIPT, "llama", options=("--resume", str(run / "step-00000003")))
    assert second.code == 0, second.err
    assert_equal(weights(second, "llama"), weights(alone, "llama"))
    assert history(second, "llama") == history(alone, "llama")


@pytest.mark.slow("two jobs that import transformers")
def test_mixed_batches_keep_their_bits_with_zero3_and_a_checkpoint_resumes_in_other_layers(alone, tmp_path):
    run = tmp_path / "checkpoints"
    arguments = ("qwen3_vl", "--options", json.dumps({"zero": 3}))
    options = ("--checkpoint-dir", str(run), "--checkpoint-every", "3")
    first = jobs.job(tmp_path / "first", 2, SCRIPT, *arguments, options=options, faults=["rank=1,step=2,at=scatter"])
    assert first.code == 0, first.err
    assert sum(first.started().values()) == 3
    assert_equal(weights(first, "qwen3_vl"), weights(alone, "qwen3_vl"))
    assert history(first, "qwen3_vl") == history(alone, "qwen3_vl")

    # The layers' numbers seed the dropout, so the text blocks must keep theirs for the same bits.
    blocks = [
        "model.visual.patch_embed",
        "model.visual.blocks.0",
        "model.visual.blocks.2",
        "model.language_model.layers",
    ]
    arguments = ("qwen3_vl", "--options", json.dumps({"split_at": blocks}))
    second = jobs.job(tmp_path / "second", 2, SCRIPT, *arguments, options=("--resume", str(run / "step-00000003")))
    assert second.code == 0, second.err
    assert_equal(weights(second, "qwen3_vl"), weights(alone, "qwen3_vl"))


@pytest.mark.long
def test_rank_0_saves_the_model_after_all_ranks_broke_out_of_the_loop(alone, tmp_path):
    ended = jobs.job(tmp_path, 3, SCRIPT, "handwritten", "--leave-at", "2")
    assert ended.code == 0, ended.err
    assert_equal(
        *(tensors.load(one.folder / "out" / name) for one, name in ((ended, "handwritten"), (alone, "handwritten-2")))
    )


def test_metrics_are_averaged_over_the_global_batch(alone):
    labels = torch.stack([sample["labels"] for sample in zoo.texts()[:8]])
    validated = [row[4] for row in history(alone, "llama")]
    assert [sorted(metrics) for metrics in validated] == [[], [], ["largest", "targets"], []]
    assert validated[2]["targets"] == (labels != -100).sum().item() / 8
