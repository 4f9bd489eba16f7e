"""What DCP, transformers and PEFT write, in any release, converts and merges into what their own loaders expect."""

import copy
import itertools
import json
import os
import resource
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file, save_file
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict

from holdfast.ckpt.cli import main

from support.pretrained import assert_same_weights, randomized
from support.variants import long_except

SIZES = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT = SIZES | {"vocab_size": 16, "num_key_value_heads": 2, "tie_word_embeddings": True}
MODELS = {
    "Qwen3MoeForCausalLM": TEXT | {"num_experts": 11, "moe_intermediate_size": 4},
    "MixtralForCausalLM": TEXT | {"num_local_experts": 3},
    "Glm4MoeForCausalLM": TEXT | {"n_routed_experts": 8, "moe_intermediate_size": 4},
    "LlavaForConditionalGeneration": {"text_config": TEXT, "vision_config": SIZES, "tie_word_embeddings": True},
    "T5ForConditionalGeneration": {"vocab_size": 16, "d_model": 8, "d_kv": 4, "d_ff": 8, "num_layers": 1},
    "GPT2LMHeadModel": {"vocab_size": 16, "n_embd": 8, "n_layer": 2, "n_head": 2, "n_positions": 4},
    "BertForMaskedLM": SIZES | {"vocab_size": 16},
}
NESTINGS = {
    "conventional": lambda model, rest: {"model": model, **rest},
    "top level": lambda model, rest: {**model, **rest},
    "other key": lambda model, rest: {"model_state": model, **rest},
    "nested": lambda model, rest: {"state": {"model": model, **rest}},
    "in app": lambda model, rest: {"app": {"model_state": model, **rest}},
}
EXACT = {"rtol": 0, "atol": 0}
pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def ckpt(line):
    return main([*line.split(), "--no-sync"])


def built(name):
    import transformers

    kind = getattr(transformers, name)
    return randomized(kind(kind.config_class(**copy.deepcopy(MODELS[name]))))


def trained(*, flat=False):
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Linear(3, 2))
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.rand(4)).sum().backward()
    optimizer.step()
    return *get_state_dict(model, optimizer, options=StateDictOptions(flatten_optimizer_state_dict=flat)), optimizer


@pytest.mark.parametrize("form", ["named", "flat", "numbered", "absent"])
@pytest.mark.parametrize("nesting", NESTINGS)
def test_the_model_is_found_under_any_nesting_of_dcps_keys(nesting, form):
    weights, named, optimizer = trained(flat=form == "flat")
    rest = {} if form == "absent" else {"optimizer_state": optimizer.state_dict() if form == "numbered" else named}
    dcp.save(NESTINGS[nesting](weights, rest | {"step": 1}), checkpoint_id="saved", no_dist=True)
    assert ckpt("export saved model") == ckpt("convert saved out.pt --to torch") == 0
    torch.testing.assert_close(load_file("model/model.safetensors"), dict(weights), **EXACT)
    if rest:
        torch.testing.assert_close(torch.load("out.pt")["optimizer"]["state"], optimizer.state_dict()["state"], **EXACT)


@pytest.mark.parametrize(("key", "others"), [("policy", []), ("model_state", ["ema"])])
def test_the_optimizers_names_show_the_model_in_dcp(key, others):
    weights, named, _ = trained()
    dcp.save({**dict.fromkeys(others, trained()[0]), key: weights, "adam": named}, checkpoint_id="saved", no_dist=True)
    assert ckpt("export saved model" + " --allow-lossy" * len(others)) == 0
    torch.testing.assert_close(load_file("model/model.safetensors"), dict(weights), **EXACT)


def test_two_trained_models_in_dcp_keep_their_keys():
    state = dict(zip(["actor", "first", "critic", "second"], [*trained()[:2], *trained()[:2]], strict=True))
    dcp.save(state, checkpoint_id="saved", no_dist=True)
    assert ckpt("export saved model") == 0
    expected = {f"{key}.{name}": tensor for key in ("actor", "critic") for name, tensor in state[key].items()}
    torch.testing.assert_close(load_file("model/model.safetensors"), expected, **EXACT)


def loaded_from(target, model):
    if target == "fsdp2:dp=2":
        dcp.load({"model": model.state_dict()}, checkpoint_id="out", no_dist=True)
    elif target == "accelerate":
        from safetensors.torch import load_model

        load_model(model, "out/model.safetensors")
    else:
        model.load_state_dict(torch.load("out")["model" if target == "torch" else "state_dict"])
    return model


@pytest.mark.parametrize("target", long_except(["fsdp2:dp=2", "torch", "lightning", "accelerate"], "fsdp2:dp=2"))
@pytest.mark.parametrize("name", MODELS)
def test_a_folder_converts_to_what_the_model_loads_and_back(name, target):
    (model := built(name)).save_pretrained("saved")
    assert ckpt(f"convert saved out --to {target} --allow-lossy") == ckpt("export out back") == 0
    assert_same_weights(loaded_from(target, built(name)), model)
    assert_same_weights(type(model).from_pretrained("back"), model)
    assert main(["diff", "saved", "out", "--weights-only"]) == 0


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.parametrize("name", ["Glm4MoeForCausalLM", "T5ForConditionalGeneration"])
def test_an_export_has_the_dtypes_that_transformers_chooses(name, dtype):
    (model := built(name)).save_pretrained("saved")
    type(model).from_pretrained("saved", dtype=dtype).save_pretrained("theirs")
    assert ckpt(f"export saved ours --dtype {dtype} --allow-lossy") == 0
    torch.testing.assert_close(load_file("ours/model.safetensors"), load_file("theirs/model.safetensors"), **EXACT)
    assert json.loads(Path("ours/config.json").read_text())["dtype"] == dtype


def without_prefix(state):
    kept = {name.removeprefix("transformer."): tensor for name, tensor in state.items() if name != "lm_head.weight"}
    return kept | {"h.0.attn.bias": torch.ones(1, 1, 4, 4).tril()}


UNUSED = "decoder.block.0.layer.1.EncDecAttention.relative_attention_bias.weight"
EARLIER = {
    "unused bias": ("T5ForConditionalGeneration", lambda state: state | {UNUSED: torch.ones(32, 8)}),
    "no prefix, and a mask": ("GPT2LMHeadModel", without_prefix),
    "only the head of a tie": ("GPT2LMHeadModel", lambda state: {n: t for n, t in state.items() if "wte" not in n}),
    "repeated ties": ("T5ForConditionalGeneration", dict),
    "gamma": ("BertForMaskedLM", lambda state: {n.replace("Norm.weight", "Norm.gamma"): t for n, t in state.items()}),
    "positions": ("BertForMaskedLM", lambda state: state | {"bert.embeddings.position_ids": torch.arange(512)[None]}),
    "pooler": ("BertForMaskedLM", lambda state: state | {"bert.pooler.dense.bias": torch.ones(8)}),
}


def save_changed(model, folder, change):
    model.save_pretrained(folder)
    state = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    save_file(change(state), f"{folder}/model.safetensors", {"format": "pt"})


@pytest.mark.parametrize("habit", ["unused bias", "no prefix, and a mask", "positions"])
def test_a_model_of_an_earlier_release_converts_to_the_current_state_dict(habit, capsys):
    name, change = EARLIER[habit]
    save_changed(model := built(name), "old", change)
    assert ckpt("convert old model.pt --to torch --allow-lossy") == 0
    assert "no longer uses are left out" in capsys.readouterr().err
    torch.testing.assert_close(dict(torch.load("model.pt")["model"]), dict(model.state_dict()), **EXACT)


@pytest.mark.parametrize("habit", EARLIER)
def test_a_model_of_an_earlier_release_merges_with_a_current_one(habit):
    name, change = EARLIER[habit]
    save_changed(old := built(name), "old", change)
    (new := built(name)).save_pretrained("new")
    mean = {key: ((tensor.double() + new.state_dict()[key]) / 2).float() for key, tensor in old.state_dict().items()}
    for first, second in itertools.permutations(["old", "new"]):
        command = f"merge {first} {second} --out {first}-first --to hf"
        if habit == "pooler":
            assert [ckpt(command), ckpt(f"{command} --allow-lossy")] == [7, 0]
            assert load_file(f"{first}-first/model.safetensors")["bert.pooler.dense.bias"].equal(torch.ones(8))
        else:
            assert ckpt(command) == 0
        torch.testing.assert_close(dict(type(new).from_pretrained(f"{first}-first").state_dict()), mean, **EXACT)


@pytest.mark.parametrize(
    "change",
    [
        lambda state: {name: tensor for name, tensor in state.items() if ".h.1." not in name},
        lambda state: state | {"lm_head.weight": torch.rand(16, 8)},
    ],
)
def test_a_missing_layer_or_an_untied_head_is_never_merged(change):
    built("GPT2LMHeadModel").save_pretrained("one")
    save_changed(built("GPT2LMHeadModel"), "other", change)
    assert ckpt("merge other one --out mean --to hf --allow-lossy") == 4


@pytest.mark.parametrize("method", ["LoraConfig", "IA3Config"])
def test_an_adapter_of_an_earlier_release_merges_with_a_current_one(method):
    import peft

    base = built("BertForMaskedLM")
    for folder in ("old", "new"):
        randomized(peft.get_peft_model(copy.deepcopy(base), getattr(peft, method)())).save_pretrained(folder)
    config = json.loads(Path("old/adapter_config.json").read_text())
    early = config.keys() & {"peft_type", "r", "lora_alpha", "target_modules", "feedforward_modules"}
    Path("old/adapter_config.json").write_text(json.dumps({key: config[key] for key in early}))
    if method == "LoraConfig":  # The two are independent, so their factors have no meaningful average.
        assert ckpt("merge old new --out mean --to peft") == 7
        nearby = {name: 1.1 * tensor for name, tensor in load_file("new/adapter_model.safetensors").items()}
        save_file(nearby, "old/adapter_model.safetensors", {"format": "pt"})
    assert ckpt("merge old new --out mean --to peft") == 0
    old, new, mean = (
        peft.PeftModel.from_pretrained(copy.deepcopy(base), at).state_dict() for at in ("old", "new", "mean")
    )
    torch.testing.assert_close(dict(mean), {key: (old[key] + new[key]) / 2 for key in old}, **EXACT)


def test_a_merge_has_more_sources_than_the_process_may_open_files():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    most = len(os.listdir("/proc/self/fd")) + 40
    sources = [f"{index}.safetensors" for index in range(101)]
    for index, source in enumerate(sources):
        save_file({"w": torch.tensor([float(index)])}, source)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, limits[1]))
    try:
        assert ckpt(f"merge {' '.join(sources)} --out mean --to hf") == 0
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert load_file("mean/model.safetensors")["w"].item() == 50
