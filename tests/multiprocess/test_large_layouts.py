"""ZeRO-2, ZeRO-3 and tensor parallelism give the bits of one rank, whatever fails and however the layout changes."""

import json
import sys
from functools import cache

import pytest
import torch
from safetensors.torch import load_file

from support import jobs, warm
from support.large_jobs import LAYOUTS, SLICES, assert_same, kills, lose_a_host, lost, run
from support.scripts import largejob

HOLDFAST = (sys.executable, "-m", "holdfast.launcher.cli")
MIXED = {"dtype": "bfloat16", "master_weights": True, "gradient_dtype": "float32", "checkpoint_activations": True}
pytestmark = pytest.mark.slow("jobs of four ranks with several failures")


def cases(layouts, short=()):
    pairs = [(model, layout) for model in ("llama", "qwen3_moe") for layout in layouts]
    chosen = [pytest.param(*pair, marks=() if pair == short else pytest.mark.long) for pair in pairs]
    return pytest.mark.parametrize(("model", "layout"), chosen)


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    @cache
    def reference(model, *arguments, **config):
        return run(tmp_path_factory.mktemp("alone"), 1, SLICES | config, "--model", model, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(warm.MODULES, warm.TRANSFORMERS)
        yield reference


@cases(LAYOUTS, short=("qwen3_moe", "TP2xZeRO3"))
def test_a_kill_inside_each_kind_of_collective(model, layout, alone, tmp_path):
    ended = run(tmp_path, 4, LAYOUTS[layout], "--model", model, faults=kills(layout))
    assert lost(ended) == [3, 2, 1, 0][: len(kills(layout))]
    assert_same(ended, alone(model))


@cases(["ZeRO3", "TP2xPP2", "TP2xZeRO3"], short=("qwen3_moe", "ZeRO3"))
def test_a_job_shrinks_and_grows_again(model, layout, alone, tmp_path):
    orders = json.dumps({3: "gone 3", 5: "back 3,await 2,await 3"})
    ended = run(tmp_path, 4, LAYOUTS[layout], "--model", model, "--orders", orders, options=("--min-ranks", "2"))
    formed = [event["stages"] for event in ended.events if event["event"] == "formed" and "stages" in event]
    sizes = [[len(ranks) for _, ranks, _ in stages] for stages in formed]
    assert (sizes[0], sizes[-1]) == ([3 if layout == "ZeRO3" else 2], []), ended.err
    assert_same(ended, alone(model))


@cases(["TP2xPP2", "TP2xZeRO3", "ZeRO3"])
def test_a_lost_host(model, layout, alone, tmp_path, monkeypatch):
    steps = ("--steps", "12")
    assert_same(lose_a_host(tmp_path, monkeypatch, LAYOUTS[layout], "--model", model, *steps), alone(model, *steps))


@cases(["ZeRO3", "TP2xZeRO3"], short=("qwen3_moe", "ZeRO3"))
def test_a_run_moves_through_checkpoints_and_is_exported_and_replayed(model, layout, alone, tmp_path):
    import transformers

    resume = ()
    for steps, name in ((3, "TP2xPP2"), (6, layout), (8, "TP4")):
        saving = ("--checkpoint-dir", str(saved := tmp_path / f"saved-{steps}"), "--checkpoint-every", str(steps))
        ended = run(tmp_path / name, 4, LAYOUTS[name], "--model", model, "--steps", str(steps), options=saving + resume)
        assert len(ended.told()) <= 3
        resume = ("--resume", str(saved))
    assert_same(ended, alone(model), exports=["model"])
    exported = jobs.execute(tmp_path, [*HOLDFAST, "ckpt", "export", str(saved), str(tmp_path / "exported")])
    assert exported.code == 0, exported.err
    folders = (alone(model).folder / "out" / "model", ended.folder / "out" / "model", tmp_path / "exported")
    expected, *loaded = (transformers.AutoModelForCausalLM.from_pretrained(one).state_dict() for one in folders)
    torch.testing.assert_close(loaded, [expected] * 2, rtol=0, atol=0)
    replayed = jobs.execute(tmp_path, [*HOLDFAST, "replay", str(tmp_path / "TP2xPP2"), "--step", "2"])
    assert "bit-identical to the record in 2 of 2 steps" in replayed.out, replayed.out + replayed.err


@pytest.mark.long
@pytest.mark.parametrize("layout", ["TP2xPP2", "TP2xZeRO3"])
@pytest.mark.parametrize(
    ("arguments", "config", "options"),
    [
        (("--lora",), {}, ("--snapshot-every", "auto")),
        (("--meta",), {"accumulate": 4}, ("--transport", "gloo")),
        ((), MIXED, ("--snapshot-every", "5")),
    ],
    ids=["lora", "meta", "mixed"],
)
def test_with_other_features(layout, arguments, config, options, alone, tmp_path):
    faults = [*kills(layout)[:2], "rank=1,step=7,at=backward,kind=nan"]
    ended = run(tmp_path, 4, LAYOUTS[layout] | config, *arguments, options=options, faults=faults)
    assert_same(ended, alone("llama", *arguments, **config))


@pytest.mark.long
@pytest.mark.parametrize("layout", ["TP2xZeRO1", "TP2xZeRO3", "ZeRO2"])
def test_a_hung_rank_and_a_death_after_the_last_step(layout, alone, tmp_path):
    arguments = ("--steps", "5", "--die-after-the-loop", "0")
    ended = run(tmp_path, 4, LAYOUTS[layout], *arguments, faults=["rank=1,step=3,at=backward,kind=loop"])
    assert lost(ended) == [1, 0]
    assert_same(ended, alone("llama", "--steps", "5"))


@pytest.mark.long
@pytest.mark.parametrize(("ranks", "layout"), [(2, {"zero": 3}), (3, {"tensor_parallel": 3})], ids=["ZeRO3", "TP3"])
def test_a_pretrained_model_with_tied_weights(ranks, layout, alone, tmp_path):
    name, config = "HuggingFaceTB/SmolLM2-135M-Instruct", {"tensor_slices": 3, "microbatches": 2}
    ended = run(tmp_path, ranks, config | layout, "--model", name, "--steps", "3", faults=["rank=1,step=3,at=backward"])
    assert_same(ended, alone(name, "--steps", "3", **config))
    assert "lm_head.weight" not in load_file(tmp_path / "out" / "model" / "model.safetensors")


def assert_close_to_plain_pytorch(ended, name, muon, steps):
    torch.manual_seed(0)
    model = largejob.make_model(name, dropout=0.0).train()
    initial = {key: weight.detach().clone() for key, weight in model.named_parameters()}
    optimizers = largejob.make_optimizer(model, muon)
    for batch in largejob.make_rows().split(4)[:steps]:
        model(input_ids=batch, labels=batch).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        for optimizer in optimizers:
            optimizer.step()
        model.zero_grad()
    saved = load_file(ended.folder / "out" / "model" / "model.safetensors")
    for key, weight in model.named_parameters():  # Muon rounds its update to bfloat16.
        assert (saved[key] - weight).norm() < 0.01 * (weight - initial[key]).norm(), key


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "muon", "layouts"),
    [
        ("llama", "_proj", [{"tensor_parallel": 2}, {"zero": 3}, {"stages": 2}]),
        ("HuggingFaceTB/SmolLM2-135M-Instruct", r"[kv]_proj|layers\.(0|29)\..*_proj", [{"zero": 3}, {"stages": 2}]),
    ],
    ids=["llama", "SmolLM2"],
)
def test_wrapped_blocks_with_muon_and_adamw_through_a_kill(name, muon, layouts, alone, tmp_path_factory):
    arguments = ("--steps", "3", "--muon", muon, "--wrap-blocks", "--dropout", "0")
    config = {"tensor_slices": 2 if name == "llama" else 1, "microbatches": 2, "shuffle": False}
    reference = alone(name, *arguments, **config)
    assert_close_to_plain_pytorch(reference, name, muon, steps=3)
    for layout in layouts:
        folder = tmp_path_factory.mktemp("muon")
        how = {"faults": ["rank=1,step=3,at=optimizer"], "options": ("--transport", "gloo") * ("zero" in layout)}
        ended = run(folder, 2, config | layout, "--model", name, *arguments, **how)
        assert lost(ended) == [1]
        assert_same(ended, reference)
