"""What `holdfast ckpt` writes suits the program that it is meant for: its keys, tags, names, modules and step."""

import copy
import io
import json
import re
import shutil
from argparse import Namespace
from collections import OrderedDict, defaultdict
from importlib import metadata
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from safetensors.torch import load_file, save_file
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict
from torch.optim.swa_utils import AveragedModel

from holdfast.ckpt.cli import main
from holdfast.ckpt.cli.targets import TO
from holdfast.ckpt.formats import TARGETS
from holdfast.runtime.protect.state.script_state import ScriptState

from support import keeping, models
from support.pretrained import assert_same_weights, randomized
from support.variants import long_except

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")
EXACT = {"rtol": 0, "atol": 0}
SIZES = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def ckpt(line):
    return main(line.split() + ["--no-sync"] * line.startswith(("convert", "reshard", "export", "merge")))


def reshard(to, *, direct):
    assert direct or ckpt("convert saved universal") == 0
    assert ckpt(f"reshard {'saved' if direct else 'universal'} out --to {to}") == 0


def trained(form="named"):
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Linear(3, 2))
    optimizer = torch.optim.AdamW(model.named_parameters() if form == "with names" else model.parameters())
    model(torch.rand(4)).sum().backward()
    optimizer.step()
    weights, named = get_state_dict(
        model, optimizer, options=StateDictOptions(flatten_optimizer_state_dict=form == "flat")
    )
    for name, state in named["state"].items() if form == "masters" else ():
        state |= {"step": 1, "master": torch.rand_like(weights[name]), "more": {"norm": torch.rand(())}}
    return weights, optimizer.state_dict() if form in ("numbered", "with names") else named


def llama():
    return randomized(
        transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES, architectures=["LlamaForCausalLM"]))
    )


# ---- a reshard changes only the layout ----------------------------------------------------------------------

LAYOUTS = {
    "torchtitan": lambda model, optim: {**model, "optimizer": optim, "dataloader": {"position": (3, 4), "seen": {5}}},
    "tutorial": lambda model, optim: {"app": {"model": model, "optim": optim, "ema": trained()[0], "step": 3}},
    "lightning": lambda model, optim: {"state_dict": model, "optimizer_0": optim},
    "list": lambda model, optim: {"state": {"net": model, "optimizers": [optim]}, "args": Namespace(rate=0.1)},
    "two models": lambda model, optim: dict(
        zip(["model", "a", "critic", "b"], [model, optim, *trained()], strict=True)
    ),
    "compiled": lambda model, optim: {"module": {f"_orig_mod.{n}": t for n, t in model.items()}, "optim": optim},
}


def everything_in(folder):
    dcp_to_torch_save(folder, "all.pt")
    return dcp.FileSystemReader(folder).read_metadata().planner_data, torch.load("all.pt", weights_only=False)


def comparable(value):
    if isinstance(value, dict):
        return {key: comparable(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(map(comparable, value))
    return (value.dtype, value.tolist()) if isinstance(value, torch.Tensor) else value


FORMS = ("flat", "masters", "with names", "numbered", "named")


@pytest.mark.parametrize(
    ("layout", "form"),
    [
        pytest.param(layout, form, marks=() if form == FORMS[index % len(FORMS)] else pytest.mark.long)
        for index, layout in enumerate(LAYOUTS)
        for form in FORMS
    ],
)
def test_a_reshard_of_dcp_has_the_keys_and_values_of_its_source(layout, form):
    dcp.save(LAYOUTS[layout](*trained(form)), checkpoint_id="saved", no_dist=True)
    reshard("fsdp2:dp=2", direct=len(layout + form) % 2)
    assert comparable(everything_in("out")) == comparable(everything_in("saved"))


def test_an_optimizer_that_was_saved_without_its_model_is_resharded():
    dcp.save({"optimizer": trained("masters")[1]}, checkpoint_id="saved", no_dist=True)
    reshard("fsdp2:dp=2", direct=True)
    assert comparable(everything_in("out")) == comparable(everything_in("saved"))


def test_the_options_of_a_target_replace_the_keys_of_the_source():
    dcp.save(LAYOUTS["lightning"](*(state := trained())), checkpoint_id="saved", no_dist=True)
    reshard("dcp:model=net,optim=adam", direct=True)
    assert comparable(everything_in("out")[1]) == comparable({"net": state[0], "adam": state[1]})


def save_as_deepspeed(tag, *, tied=False, stage=2, **changes):
    """Save a layer whose weight is frozen, as ZeRO-2 does with exclude_frozen_parameters."""
    bias = torch.rand(2, requires_grad=True)
    optimizer = torch.optim.AdamW([bias])
    bias.sum().backward()
    optimizer.step()
    model = {"module": {"bias": bias.detach(), **({"head": torch.rand(2, 2)} if tied else {})}, "buffer_names": []}
    model |= {"param_shapes": [{"bias": bias.shape}], "shared_params": {"head": "weight"} if tied else {}}
    model |= {"frozen_param_shapes": None, "frozen_param_fragments": None, "global_steps": 1, "position": (3, 4)}
    states = {"base_optimizer_state": optimizer.state_dict(), "single_partition_of_fp32_groups": [bias.detach()]}
    Path("saved", tag).mkdir(parents=True, exist_ok=True)
    torch.save(model | changes, f"saved/{tag}/mp_rank_00_model_states.pt")
    torch.save(
        {"optimizer_state_dict": states | {"zero_stage": stage}},
        f"saved/{tag}/zero_pp_rank_0_mp_rank_00_optim_states.pt",
    )
    Path("saved/latest").write_text(tag)


@pytest.mark.parametrize(("stage", "direct"), [(2, True), (2, False), (3, False)])
def test_a_reshard_of_deepspeed_keeps_its_tag_and_lists_no_frozen_parameters(stage, direct):
    save_as_deepspeed("pytorch_model", tied=stage == 2)
    reshard(f"deepspeed:zero{stage},dp=2", direct=direct)
    assert Path("out/latest").read_text() == "pytorch_model"
    found = torch.load(min(Path("out/pytorch_model").glob("*model_states.pt")))
    assert [found[key] for key in ("frozen_param_shapes", "frozen_param_fragments", "position")] == [None, None, (3, 4)]
    assert "holdfast" not in found


def test_a_frozen_tensor_that_zero3_cannot_load_is_dropped_only_with_consent(capsys):
    save_as_deepspeed("best", tied=True)
    assert ckpt("reshard saved out --to deepspeed:zero3") == 7
    assert "are left out: head" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("tag", "universal"),
    [("best", "best"), ("global_step7", "global_step7_universal"), ("my_universal", "my_universal")],
)
def test_a_tag_survives_deepspeeds_universal_format(tag, universal):
    save_as_deepspeed(tag, tied=True)
    assert ckpt("convert saved between --to deepspeed-universal:zero2") == 0
    assert ckpt("reshard between out --to deepspeed:zero2") == 0
    assert [Path(name).read_text() for name in ("between/latest_universal", "out/latest")] == [universal, tag]
    assert torch.load(f"out/{tag}/mp_rank_00_model_states.pt")["frozen_param_fragments"] is None


TYPED = {
    "shape": torch.Size([2, 3]),
    "seen": {(1, 2)},
    "fixed": frozenset([3]),
    "path": Path("a/b"),
    "inner": (OrderedDict(b=[torch.Size([1])], a={4}), defaultdict(int, c=1), defaultdict(list, {5: [6]})),
}


@pytest.mark.parametrize("direct", [True, False])
def test_a_value_keeps_its_type_in_a_reshard(direct):
    save_as_deepspeed("best", **TYPED)
    reshard("deepspeed:zero2,dp=2", direct=direct)
    assert ckpt("convert out file --to torch --allow-lossy") == ckpt("convert file first --to dcp") == 0
    assert ckpt("reshard first second --to dcp:dp=2") == 0
    files = [torch.load(path, weights_only=False) for path in ("out/best/mp_rank_00_model_states.pt", "file")]
    for found in (*files, everything_in("second")[1]):
        assert repr({key: found[key] for key in TYPED}) == repr(TYPED)


def test_a_dictionary_whose_default_cannot_be_written_is_a_loss(capsys):
    save_as_deepspeed("best", counts=defaultdict(Namespace, a=1))
    assert ckpt("reshard saved out --to deepspeed:zero2") == 7
    assert "counts (collections.defaultdict)" in capsys.readouterr().err
    assert ckpt("reshard saved out --to deepspeed:zero2 --allow-lossy") == 0
    assert torch.load("out/best/mp_rank_00_model_states.pt")["counts"] == {"a": 1}


def test_a_folder_of_the_trainer_returns_from_accelerate_with_its_own_files():
    weights, optimizer = trained("with names")
    Path("saved").mkdir()
    save_file(weights, "saved/model.safetensors")
    save_file(trained()[0], "saved/model_1.safetensors")
    torch.save(optimizer, "saved/optimizer.pt")
    Path("saved/trainer_state.json").write_text('{"global_step": 1}')
    assert ckpt("convert saved between --to accelerate --allow-lossy") == ckpt("convert between out --to trainer") == 0
    assert {path.name for path in Path("out").iterdir()} == {path.name for path in Path("saved").iterdir()}


def test_pickled_weights_keep_their_file_names():
    Path("saved").mkdir()
    files = {"pytorch_model.bin": trained()[0], "pytorch_model_1.bin": trained()[0]}
    for name, weights in files.items():
        torch.save(weights, f"saved/{name}")
    reshard("accelerate", direct=False)
    torch.testing.assert_close({path.name: torch.load(path) for path in Path("out").iterdir()}, files, **EXACT)


# ---- names --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("option", "installed", "saved_by", "said"),
    [
        ("", "4.57.6", "5.3.0", "4.57.6 (installed)"),
        ("", "5.3.0", "4.51.0", "5.3.0 (installed)"),
        ("", None, "4.51.0", "4.51.0 (which saved the source)"),
        ("--transformers 4", "5.3.0", "5.3.0", "4 (as requested)"),
    ],
)
def test_names_are_those_of_the_release_that_will_load_them(option, installed, saved_by, said, monkeypatch, capsys):
    def version(_):
        if installed is None:
            raise metadata.PackageNotFoundError
        return installed

    model = transformers.MixtralForCausalLM(transformers.MixtralConfig(**SIZES, num_key_value_heads=2))
    model.save_pretrained("saved")
    config = json.loads(Path("saved/config.json").read_text())
    Path("saved/config.json").write_text(json.dumps(config | {"transformers_version": saved_by}))
    monkeypatch.setattr(metadata, "version", version)
    assert ckpt(f"convert saved out.pt --to torch --allow-lossy {option}") == 0
    assert f"names of transformers {said}" in capsys.readouterr().err
    expected = load_file("saved/model.safetensors") if said.startswith("4") else model.state_dict()
    torch.testing.assert_close(dict(torch.load("out.pt")["model"]), dict(expected), **EXACT)


@pytest.mark.parametrize(("prefix", "said"), [("vision_model.", "have the names of"), ("", "may differ")])
def test_an_earlier_releases_names_are_not_claimed_for_a_vision_tower_of_a_later_one(prefix, said, capsys):
    Path("saved").mkdir()
    save_file({f"vision_tower.{prefix}post_layernorm.weight": torch.rand(2)}, "saved/model.safetensors")
    config = {"model_type": "llava", "architectures": ["LlavaForConditionalGeneration"], "transformers_version": "5.8"}
    Path("saved/config.json").write_text(json.dumps(config))
    assert ckpt("convert saved out.pt --to torch --allow-lossy --transformers 4.51") == 0
    assert said in capsys.readouterr().err


def compiled_blocks(model):
    model.model.layers[1] = torch.compile(model.model.layers[1], backend="eager")
    return model


WRAPPERS = {
    "compile": lambda model: torch.compile(model, backend="eager"),
    "blocks": compiled_blocks,
    "parallel": lambda model: torch.compile(torch.nn.DataParallel(model), backend="eager"),
    "average": AveragedModel,
    "holder": lambda model: torch.nn.ModuleDict({"model": model}),
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_wrappers_prefix_does_not_reach_a_model_folder(wrapper):
    model = llama()
    dcp.save({"model": WRAPPERS[wrapper](copy.deepcopy(model)).state_dict()}, checkpoint_id="saved", no_dist=True)
    model.config.save_pretrained("saved")
    assert ckpt("export saved out") == ckpt("merge saved saved --out mean --to hf") == 0
    for folder in ("out", "mean"):
        torch.testing.assert_close(load_file(f"{folder}/model.safetensors"), dict(model.state_dict()), **EXACT)
    assert ckpt("diff saved out --weights-only") == 0


# ---- every weight is accounted for --------------------------------------------------------------------------


def in_file(model, other):
    torch.save({"model": model.state_dict(), "ema": other.state_dict(), "best": torch.rand(3)}, "saved")


def in_dcp(model, other):
    dcp.save(
        {"model": model.state_dict(), "ema": AveragedModel(other).state_dict()}, checkpoint_id="saved", no_dist=True
    )
    model.config.save_pretrained("saved")


def in_lightning(model, other):
    callbacks = {"EMA": {"weights": other.state_dict()}}
    torch.save({"state_dict": model.state_dict(), "callbacks": callbacks, "pytorch-lightning_version": "2.6"}, "saved")


def in_accelerate(model, other):
    model.save_pretrained("saved")
    torch.save({}, "saved/random_states_0.pkl")
    torch.save(other.state_dict(), "saved/custom_checkpoint_0.pkl")


@pytest.mark.parametrize(
    ("save", "key"),
    [
        (in_file, "ema"),
        (in_dcp, "ema"),
        (in_lightning, "callbacks.EMA.weights"),
        (in_accelerate, "custom_checkpoint_0"),
    ],
)
def test_weights_that_no_format_declares_are_named_by_an_export_and_chosen_by_their_key(save, key, capsys):
    save(model := llama(), other := llama())
    assert ckpt("export saved out") == 0
    assert f"left out: {key} (" in capsys.readouterr().err
    assert ckpt("convert saved none --to hf --allow-lossy") == 7
    assert ckpt(f"export saved other --module {key}") == 0
    for folder, expected in (("out", model), ("other", other)):
        torch.testing.assert_close(load_file(f"{folder}/model.safetensors"), dict(expected.state_dict()), **EXACT)
    assert ckpt("diff saved out --weights-only") == ckpt("diff out saved --weights-only") == 1
    assert ckpt(f"diff saved other --weights-only --module {key}") == 0


def test_batches_and_statistics_are_no_modules_but_a_list_of_averages_is_one(capsys):
    model = llama()
    values = {"noise": torch.rand(model.lm_head.weight.shape), "metrics": {"confusion": torch.rand(3, 3)}}
    values["loss"] = torch.nn.ModuleDict({"ce": torch.nn.CrossEntropyLoss(torch.rand(3))}).state_dict()
    values["norms"] = {name: weight.detach().norm() for name, weight in model.named_parameters()}
    torch.save({"model": model.state_dict(), **values}, "saved")
    assert ckpt("export saved out") == ckpt("diff saved out --weights-only") == 0
    averages = [parameter.detach().clone() for parameter in model.parameters()]
    for number, average in enumerate(({"shadow": averages}, {"state": llama().state_dict()})):
        torch.save({"model": model.state_dict(), "swa_optimizer": average}, f"saved{number}")
        assert ckpt(f"export saved{number} out{number}") == 0
        assert "left out: swa_optimizer." in capsys.readouterr().err


def test_a_pickled_module_beside_the_model_is_dropped_only_with_consent():
    torch.save({"model": trained()[0], "ema": torch.nn.Linear(2, 2)}, "saved")
    assert [ckpt("export saved out"), ckpt("export saved out --drop-modules")] == [7, 0]


def save_averaged(path="saved"):
    """Save what Lightning's WeightAveraging does. Return the trained weights and their average."""
    weights, optimizer = trained("with names")
    state = {"state_dict": trained()[0], "current_model_state": weights, "optimizer_states": [optimizer]}
    state |= {"averaging_state": {"n_averaged": torch.tensor(1)}, "pytorch-lightning_version": "2.6", "global_step": 1}
    torch.save(state, path)
    return weights, state["state_dict"]


@pytest.mark.parametrize("between", ["holdfast", "dcp", "torch"])
def test_lightnings_average_stays_beside_the_trained_model_and_returns_to_its_place(between):
    weights, average = save_averaged()
    assert ckpt(f"convert saved between --to {between}") == ckpt("convert between back --to lightning") == 0
    back = torch.load("back")
    torch.testing.assert_close([back["current_model_state"], back["state_dict"]], [weights, average], **EXACT)
    assert back["averaging_state"] == {"n_averaged": 1}
    assert [ckpt("export between out"), ckpt("export between out --module .")] == [7, 0]
    torch.testing.assert_close(load_file("out/model.safetensors"), dict(weights), **EXACT)


def test_lightnings_average_is_chosen_by_its_key_and_needs_a_consent_of_its_own():
    weights, average = save_averaged()
    for key, expected in {
        "state_dict": average,
        "averaged_model_state": average,
        "current_model_state": weights,
    }.items():
        assert ckpt(f"export saved {key} --module {key}") == 0
        torch.testing.assert_close(load_file(f"{key}/model.safetensors"), dict(expected), **EXACT)
    command = "convert saved out --to accelerate --allow-lossy"
    assert [ckpt(command), ckpt(f"{command} --drop-modules")] == [7, 0]
    torch.testing.assert_close(load_file("out/model.safetensors"), dict(weights), **EXACT)


def in_averaged_lightning(model, other):
    state = {"state_dict": other.state_dict(), "current_model_state": model.state_dict(), "averaging_state": {}}
    torch.save(state | {"pytorch-lightning_version": "2.6"}, "saved")


AVERAGES = {
    "averaged_model_state": in_averaged_lightning,
    "callbacks.EMA.weights": in_lightning,
    "ema": in_file,
}
FORMATS = ("holdfast", "dcp:dp=2", "torch", "lightning", "accelerate", "trainer", "hf")


@pytest.mark.parametrize("second", long_except(FORMATS, "lightning"))
@pytest.mark.parametrize("first", long_except(FORMATS, "dcp:dp=2"))
@pytest.mark.parametrize("key", AVERAGES)
def test_a_model_and_its_average_give_their_logits_after_two_conversions_unless_one_is_refused(key, first, second):
    AVERAGES[key](model := llama(), average := llama())
    code = ckpt(f"convert saved a --to {first} --allow-lossy") or ckpt(f"convert a b --to {second} --allow-lossy")
    has_place = {first, second}.isdisjoint(["accelerate", "trainer", "hf"])
    assert (code, Path("b").exists()) == ((0, True) if has_place else (7, False))
    tokens = torch.arange(8)[None]
    for number, (module, expected) in enumerate({".": model, key: average}.items() if has_place else ()):
        assert ckpt(f"export b out{number} --module {module}") == 0
        model.config.save_pretrained(f"out{number}")
        loaded = type(model).from_pretrained(f"out{number}")
        torch.testing.assert_close(loaded(tokens).logits, expected(tokens).logits, **EXACT)


def test_a_merge_of_lightnings_files_is_not_hidden_by_the_average_of_one():
    first, second = (save_averaged(path)[0] for path in ("a", "b"))
    assert ckpt("merge a b --out mean --to source") == 0
    torch.testing.assert_close(torch.load("mean")["state_dict"], {n: (first[n] + second[n]) / 2 for n in first})


def test_a_model_without_a_key_is_chosen_by_a_dot(capsys):
    model = llama()
    dcp.save({**model.state_dict(), "ema": llama().state_dict()}, checkpoint_id="saved", no_dist=True)
    assert ckpt("export saved all") == 0
    assert "`--module .` the model" in capsys.readouterr().err
    assert ckpt("export saved out --module .") == 0
    torch.testing.assert_close(load_file("out/model.safetensors"), dict(model.state_dict()), **EXACT)


def test_a_prefix_that_may_be_a_wrappers_and_a_copy_among_the_weights_are_named(capsys):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    held = torch.nn.ModuleDict({"net": model})
    torch.save({"state_dict": held.state_dict(), "pytorch-lightning_version": "2.6"}, "held")
    assert ckpt("export held out") == 0
    assert "--module net" in capsys.readouterr().err
    held["ema"] = AveragedModel(model)
    torch.save({"model": held.state_dict()}, "both")
    assert ckpt("export both two") == 0
    assert "--module net or --module ema" in capsys.readouterr().err


def test_a_language_model_in_lightnings_file_loses_its_prefix_in_the_average_too():
    models = {".": llama(), "averaged_model_state": llama()}
    in_averaged_lightning(*(torch.nn.ModuleDict({"net": model}) for model in models.values()))
    for number, (key, model) in enumerate(models.items()):
        assert ckpt(f"export saved out{number} --module {key}") == 0
        torch.testing.assert_close(load_file(f"out{number}/model.safetensors"), dict(model.state_dict()), **EXACT)


def test_the_advice_for_a_part_of_an_average_names_the_average(capsys):
    models = [torch.nn.ModuleDict({"net": torch.nn.Linear(2, 2)}) for _ in range(2)]
    in_averaged_lightning(*models)
    assert ckpt("export saved out --module averaged_model_state") == 0
    assert ckpt("export saved part " + re.search(r"an export with (--module \S+)", capsys.readouterr().err)[1]) == 0
    torch.testing.assert_close(load_file("part/model.safetensors"), dict(models[1].net.state_dict()), **EXACT)


def test_a_stream_of_bytes_stays_one_in_a_reshard():
    dcp.save({"model": {"w": torch.rand(4, 2)}, "losses": io.BytesIO(b"abc")}, checkpoint_id="saved", no_dist=True)
    assert ckpt("reshard saved once --to dcp:dp=2") == ckpt("reshard once twice --to dcp:dp=3") == 0
    loaded = {"losses": io.BytesIO()}
    dcp.load(loaded, checkpoint_id="twice", no_dist=True)
    assert loaded["losses"].getvalue() == b"abc"


def test_a_module_in_a_file_of_its_own_makes_a_difference():
    llama().save_pretrained("saved")
    torch.save(llama().state_dict(), "saved/ema.pt")
    assert [ckpt("export saved out"), ckpt("export saved out --allow-lossy")] == [7, 0]
    assert [ckpt("diff saved out --weights-only"), ckpt("diff saved out --weights-only --common")] == [1, 0]


def test_the_models_own_key_chooses_all_of_it_and_a_wrong_key_is_refused(capsys):
    in_dcp(model := llama(), llama())
    assert ckpt("export saved out --module model") == 0
    assert_same_weights(type(model).from_pretrained("out"), model)
    assert ckpt("export saved none --module critic") == 2
    assert "model, ema" in capsys.readouterr().err


@pytest.mark.parametrize("key", ["model", "app.model", "ema", "app.ema"])
def test_each_module_of_a_stateful_app_is_chosen_by_its_key(key):
    modules = {"model": llama().state_dict(), "ema": llama().state_dict()}
    dcp.save({"app": modules}, checkpoint_id="saved", no_dist=True)
    assert ckpt(f"export saved out --module {key}") == 0
    torch.testing.assert_close(load_file("out/model.safetensors"), dict(modules[key.removeprefix("app.")]), **EXACT)


def test_a_submodule_is_exported_with_a_tensor_that_it_shares(capsys):
    teacher = llama()
    student = llama()
    student.lm_head = teacher.lm_head
    torch.save({"model": torch.nn.ModuleDict({"teacher": teacher, "student": student}).state_dict()}, "saved")
    assert ckpt("export saved both") == 0
    assert "--module student" in capsys.readouterr().err
    assert ckpt("export saved out --module student") == 0
    torch.testing.assert_close(load_file("out/model.safetensors"), dict(student.state_dict()), **EXACT)


def checkpoint_of_job(objects, host, folder):
    state = ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu"))
    state.step = 1
    keeping.Keeper(state, 0, 1, host.manager_socket).keep()
    return keeping.save(host.manager_socket, 1, 1, folder)


def test_a_copy_that_a_job_protects_as_a_module_is_not_exported_beside_the_model(host, tmp_path):
    model = llama()
    average = AveragedModel(llama())
    saved = checkpoint_of_job(
        {"ema": average, "net": model, "adam": torch.optim.Adam(model.parameters())}, host, tmp_path
    )
    assert ckpt(f"export {saved} out") == ckpt(f"convert {saved} out --to hf --allow-lossy") == 7
    choices = {"--drop-modules": model, "--allow-lossy": model, "--module .": model, "--module ema": average.module}
    for number, (option, expected) in enumerate(choices.items()):
        assert ckpt(f"export {saved} out{number} {option}") == 0
        torch.testing.assert_close(load_file(f"out{number}/model.safetensors"), dict(expected.state_dict()), **EXACT)


def test_an_average_in_a_protected_object_goes_wherever_the_target_has_a_place(host, tmp_path):
    class Average:
        def state_dict(self):
            return other.state_dict()

        def load_state_dict(self, state):
            other.load_state_dict(state)

    other = llama()
    saved = checkpoint_of_job({"model": llama(), "ema": Average()}, host, tmp_path)
    assert ckpt(f"export {saved} out --module ema") == 0
    assert_same_weights(type(other).from_pretrained("out"), other)
    codes = [
        ckpt(f"convert {saved} {to} --to {to} --allow-lossy") for to in ("torch", "dcp", "lightning", "accelerate")
    ]
    assert codes == [0, 0, 0, 7]
    for values in (torch.load("torch"), torch.load("lightning"), everything_in("dcp")[1]):
        torch.testing.assert_close(values["ema"], other.state_dict(), **EXACT)


@pytest.mark.parametrize("frozen", [{}, {"weight": torch.ones(2, 2)}])
def test_an_export_of_zero1_mentions_frozen_parameters_unless_it_has_some(frozen, capsys):
    save_as_deepspeed("best", stage=1, module={"bias": torch.ones(2), **frozen})
    assert ckpt("export saved out") == 0
    assert ("exclude_frozen_parameters" in capsys.readouterr().err) == (not frozen)


def test_parameters_that_were_never_saved_are_mentioned_or_refused(capsys):
    save_as_deepspeed("best")
    assert ckpt("export saved out") == 0
    assert "without its frozen parameters" in capsys.readouterr().err
    model = llama()
    last = {name: tensor for name, tensor in model.state_dict().items() if ".1." in name}
    dcp.save({"model": last}, checkpoint_id="partial", no_dist=True)
    model.config.save_pretrained("partial")
    assert ckpt("export partial last") == 7
    assert "would not load model.embed_tokens.weight, model.layers.0." in capsys.readouterr().err


# ---- the latest checkpoint ----------------------------------------------------------------------------------


@pytest.mark.parametrize("pointer", long_except(["step-00000010", "step-00000005", None], "step-00000010"))
def test_every_command_reads_the_step_that_a_resume_would_and_names_it(pointer, capsys):
    Path("run/step-00000030").mkdir(parents=True)  # not committed
    for step in (10, 20):
        tensors = models.llama(step, layers=0)
        models.save(Path(f"run/step-{step:08}"), tensors, models.details(tensors, step))
    if pointer:
        Path("run/latest").write_text(pointer)
    commands = [
        "inspect run",
        "verify run",
        "repair run",
        "diff run run/step-00000020",
        "convert run a",
        "export run b",
    ]
    for command in (*commands, "prune run c", "slice run --rank 0 --world 2 --out d", "merge run a --out e"):
        assert ckpt(command) == 0
        assert "read step 20 from run/step-00000020\n" in capsys.readouterr().err, command
    assert ckpt("prune run --keep-last 1") == 0


def test_the_step_of_dcp_is_the_one_that_a_resume_would_take(capsys):
    weights, optimizer = trained()
    for state in optimizer["state"].values():
        state["step"] += 4
    dcp.save({"model": weights, "optim": optimizer, "progress": {"step": 20}}, checkpoint_id="saved", no_dist=True)
    assert ckpt("export saved out") == 0
    assert "read step 20 from saved" in capsys.readouterr().err


@pytest.mark.parametrize("pattern", ["MANIFEST.json", "**/*.safetensors"])
def test_an_export_of_a_damaged_newest_checkpoint_names_the_command_that_takes_an_earlier_one(pattern, capsys):
    Path("run").mkdir()
    for step in (10, 20):
        tensors = models.llama(step, layers=0)
        models.save(Path(f"run/step-{step:08}"), tensors, models.details(tensors, step))
    for file in Path("run/step-00000020").glob(pattern):
        file.write_bytes(bytes(file.stat().st_size))
    assert ckpt("export run out") == 1
    assert main(capsys.readouterr().err.partition("an earlier one: holdfast ckpt ")[2].split()) == 0
    assert "read step 10 from run/step-00000010" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("earlier", "later", "named"),
    [
        ("global_step1", "global_step2", "saved/global_step2"),
        ("first", "last", "saved"),
        ("last", "last", "saved/last"),
    ],
)
def test_a_universal_checkpoint_of_deepspeed_does_not_hide_a_later_native_one(earlier, later, named, capsys):
    save_as_deepspeed(earlier)
    assert ckpt("convert saved between --to deepspeed-universal:zero2") == 0
    shutil.copytree("between", "saved", dirs_exist_ok=True)
    save_as_deepspeed(later, global_steps=2)
    assert ckpt("export saved out --masters --allow-lossy") == 0
    assert f"read step 2 from {named}\n" in capsys.readouterr().err
    expected = torch.load(f"saved/{later}/mp_rank_00_model_states.pt")["module"]
    torch.testing.assert_close(load_file("out/model.safetensors"), expected, **EXACT)


@pytest.mark.parametrize("verb", ["convert", "reshard", "merge", "prune"])
def test_the_help_has_every_option_of_every_target(verb, capsys):
    with pytest.raises(SystemExit):
        main([verb, "--help"])
    assert TO in capsys.readouterr().out
    entries = re.split(r"\n  (?=\S)", TO)[1:]
    described = {kind: entry for entry in entries for kind in re.findall(r"[\w-]+", entry[:38].partition("\n")[0])}
    for name, kind in TARGETS.items():
        assert [option for option in kind.options if f" {option}=" not in described[name]] == [], name
