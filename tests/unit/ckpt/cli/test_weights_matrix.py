"""Sources x commands x targets: the library that owns each output loads it, and computes the logits that it should.

Two jobs train all sources. The expected weights are those that their script saw, or their mean computed here.
"""

import json
import re
import shutil
import sys
import warnings
from dataclasses import dataclass
from pathlib import Path

import peft
import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from safetensors.torch import load_file

from holdfast.ckpt.cli import main
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.universal.declared_ties import TIES
from holdfast.ckpt.universal.model import TensorState
from holdfast.ckpt.universal.write.writer import Details, Writer
from holdfast.runtime.base.state.model_configs import configs_of

from support import warm
from support.jobs import execute
from support.scripts import model_sources
from support.scripts.model_sources import STOP_TOKENS, TOKENS, TRAININGS, base_of, checkpoint_of, model_of
from support.variants import long_except

pytestmark = [
    pytest.mark.job,
    pytest.mark.slow("the first test trains the sources"),
    pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning"),
]
ADAPTERS = ("resized", "norms", "injected")
SOURCES = ("full", "transformers", "folder", *ADAPTERS)
BY_LOSS = ("--weights", "loss-power", "--penalty", 8)


@dataclass
class Saved:
    path: Path
    weights: dict
    loss: float


def ckpt(*words, code=0):
    assert main([str(word) for word in words]) == code


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    folder = tmp_path_factory.mktemp("sources")
    model_sources.save_bases(folder)
    for job in TRAININGS:
        run = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--checkpoint-dir", job]
        ended = execute(folder, [*run, model_sources.__file__, job], env={warm.MODULES: warm.LIGHTNING})
        assert ended.code == 0, ended.err
    return folder


def saved(root, source, steps):
    training = ("transformers" if source == "folder" else source, steps)
    job, number = next((job, listed.index(training) + 1) for job, listed in TRAININGS.items() if training in listed)
    path = root / "folders" / f"checkpoint-{steps}" if source == "folder" else checkpoint_of(root, job, number)
    return Saved(path, *torch.load(root / f"{job}-{number}.pt"))


def mean_by_loss(*checkpoints):
    shares = torch.tensor([one.loss for one in checkpoints], dtype=torch.float64) ** -8
    terms = list(zip(shares / shares.sum(), checkpoints, strict=True))
    return {
        name: sum(share * one.weights[name].double() for share, one in terms).float() for name in terms[0][1].weights
    }


def write(command, first, last, target, out):
    """Run a command, alone or followed by a conversion. Return the weights that the result should have."""
    source, between, lossy = last.path, out.with_name("between"), "--allow-lossy"
    if command == "merge":
        ckpt("merge", first.path, source, "--out", out, "--to", target, *BY_LOSS, lossy)
    elif command == "prune":
        ckpt("prune", source, out, "--to", target, lossy)
    elif command == "merge, convert":
        ckpt("merge", first.path, source, "--out", between, *BY_LOSS)
    elif command == "prune, convert":
        ckpt("prune", source, between)
    elif command == "slice, convert":
        between.mkdir()
        for rank in (0, 1):
            shard = between / f"shard-0000{rank + 1}-model-00001-of-00001.safetensors"
            ckpt("slice", source, "--rank", rank, "--world", 2, "--out", shard)
    elif command != "convert":
        ckpt("prune", source, between, "--to", command.removesuffix(", convert"), lossy)
    if command.endswith("convert"):
        ckpt("convert", between if between.exists() else source, out, "--to", target, lossy)
    return mean_by_loss(first, last) if "merge" in command else last.weights


def loaded_by_owner(root, source, target, out):
    if target == "hf":
        model, info = transformers.AutoModelForCausalLM.from_pretrained(out, output_loading_info=True)
        assert not any(info.values())
        assert model.generation_config.eos_token_id == STOP_TOKENS
        return model
    if target == "peft":
        base = base_of(root, source)
        with warnings.catch_warnings(action="error"):
            return peft.PeftModel.from_pretrained(base, out)
    model = model_of(root, source)
    state = model.state_dict()
    if target == "torch":
        state = torch.load(out)
        state = state.get("model", state)
    else:
        dcp.load({"model": state}, checkpoint_id=out, no_dist=True)
    model.load_state_dict(state)
    return model


def assert_logits(model, root, source, weights):
    expected = model_of(root, source)
    untrained = expected.eval()(input_ids=TOKENS).logits
    expected.load_state_dict(weights)
    logits = expected(input_ids=TOKENS).logits
    assert (logits - untrained).abs().max() > 1e-3
    torch.testing.assert_close(model.eval()(input_ids=TOKENS).logits, logits, rtol=0, atol=1e-6)


CHAINS = [f"{first}, convert" for first in ("merge", "prune", "slice", "dcp:dp=2", "accelerate")]


@pytest.mark.parametrize(
    ("command", "target"),
    [
        *((command, "own") for command in ("convert", "merge")),
        *(pytest.param(command, "torch", marks=pytest.mark.long) for command in ("convert", "prune", *CHAINS)),
        *(pytest.param(command, "fsdp2:dp=2", marks=pytest.mark.long) for command in ("merge", "prune")),
        pytest.param("prune", "own", marks=pytest.mark.long),
    ],
)
@pytest.mark.parametrize("source", SOURCES)
def test_the_owner_of_an_output_computes_the_logits_of_the_trained_model(root, tmp_path, source, command, target):
    target = target if target != "own" else "peft" if source in ADAPTERS else "hf"
    weights = write(command, saved(root, source, 1), saved(root, source, 3), target, tmp_path / "out")
    assert_logits(loaded_by_owner(root, source, target, tmp_path / "out"), root, source, weights)


@pytest.mark.parametrize(("command", "target"), [("convert", "fsdp2:dp=2"), ("merge", "torch")])
@pytest.mark.parametrize("source", long_except(SOURCES, "full", "norms"))
def test_torch_computes_those_logits_from_its_own_formats(root, tmp_path, source, command, target):
    test_the_owner_of_an_output_computes_the_logits_of_the_trained_model(root, tmp_path, source, command, target)


@pytest.mark.parametrize("command", CHAINS)
@pytest.mark.parametrize("source", long_except(SOURCES, "norms"))
def test_the_owner_computes_those_logits_after_a_further_conversion(root, tmp_path, source, command):
    test_the_owner_of_an_output_computes_the_logits_of_the_trained_model(root, tmp_path, source, command, "own")


@pytest.mark.parametrize("source", SOURCES)
def test_a_checkpoint_equals_its_export_but_not_that_of_another_step(root, tmp_path, source):
    path = saved(root, source, 3).path
    ckpt("export", path, tmp_path / "out")
    ckpt("diff", path, tmp_path / "out", "--weights-only")
    ckpt("diff", tmp_path / "out", path, "--weights-only")
    ckpt("diff", saved(root, source, 1).path, tmp_path / "out", "--weights-only", code=1)


@pytest.mark.parametrize(
    ("source", "base"), [("injected", set()), ("norms", {"norm"}), ("resized", {"embed_tokens", "lm_head"})]
)
def test_an_adapter_has_only_those_tensors_of_the_base_model_that_changed(root, tmp_path, source, base):
    ckpt("export", saved(root, source, 3).path, tmp_path / "out")
    names = [name for name in load_file(tmp_path / "out" / "adapter_model.safetensors") if ".layers." not in name]
    assert {name.split(".")[-2] for name in names} == base


def test_an_adapter_has_exactly_the_frozen_weights_whose_values_the_script_has_changed(root, tmp_path):
    last = saved(root, "merged", 3)
    ckpt("export", last.path, tmp_path / "out")
    names = {name for name in load_file(tmp_path / "out" / "adapter_model.safetensors") if ".lora_" not in name}
    inner = {"layers.0.self_attn.q_proj.base_layer.weight", "norm.weight"}
    assert names == {f"base_model.model.model.{name}" for name in inner}
    loaded = peft.PeftModel.from_pretrained(base_of(root, "merged"), tmp_path / "out")
    assert_logits(loaded, root, "merged", last.weights)


@pytest.mark.parametrize("source", ["norms", "resized", "full"])
def test_a_base_model_whose_folder_cannot_be_found_shows_whether_it_was_resized(root, source):
    base = base_of(root, source)
    base.name_or_path = str(root / "moved")
    model = peft.get_peft_model(base, peft.LoraConfig(r=2, target_modules=["q_proj"]))
    assert bool(json.loads(configs_of(model)["model_topics"])["adapter"]["resized"]) == (source == "resized")


@pytest.mark.parametrize("differs", [False, True])
def test_a_tie_that_is_stored_twice_is_written_once_unless_the_copies_differ(root, tmp_path, differs):
    model = base_of(root, "llama")
    weights = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    weights["lm_head.weight"][0, 0] += differs
    save_whole(tmp_path / "job", weights, model_config=json.loads(configs_of(model)["config"]))
    ckpt("export", tmp_path / "job", tmp_path / "out")
    own = set(load_file(root / "llama" / "model.safetensors"))
    assert set(load_file(tmp_path / "out" / "model.safetensors")) == own | ({"lm_head.weight"} if differs else set())
    loaded = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out").state_dict()
    assert all(torch.equal(loaded[name], tensor) for name, tensor in weights.items())


def test_transformers_and_auto_peft_model_find_the_base_model_of_an_added_adapter(root, tmp_path):
    last = saved(root, "injected", 3)
    ckpt("export", last.path, tmp_path / "out")
    for owner in (transformers.AutoModelForCausalLM, peft.AutoPeftModel):
        assert_logits(owner.from_pretrained(str(tmp_path / "out")), root, "injected", last.weights)


@pytest.mark.parametrize("target", ["hf:dtype=fp32", "hf:masters=true", "fsdp2:dp=2"])
def test_a_merge_into_float32_is_not_rounded_to_the_dtype_of_training(root, tmp_path, target):
    sources = [saved(root, "masters", steps) for steps in (1, 3)]
    for index, one in enumerate(sources):
        ckpt("export", one.path, tmp_path / str(index), "--masters")
        one.weights = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / str(index)).state_dict()
    ckpt("merge", *(one.path for one in sources), "--out", tmp_path / "out", "--to", target, *BY_LOSS)
    model = loaded_by_owner(root, "masters", target.partition(":")[0], tmp_path / "out")
    torch.testing.assert_close(model.state_dict(), mean_by_loss(*sources), rtol=1e-6, atol=1e-9)


@pytest.mark.parametrize(
    ("source", "metric"),
    [("full", "validation_loss"), ("transformers", "eval_loss"), ("injected", "val_loss"), ("lightning", "val_loss")],
)
def test_checkpoints_are_merged_by_the_name_under_which_their_loss_was_logged(root, tmp_path, source, metric):
    sources = [saved(root, source, steps) for steps in (1, 3)]
    ckpt(
        "merge",
        *(one.path for one in sources),
        "--out",
        tmp_path / "out",
        "--to",
        "torch",
        *BY_LOSS,
        "--metric",
        metric,
    )
    state = torch.load(tmp_path / "out")
    torch.testing.assert_close(dict(state.get("model", state)), mean_by_loss(*sources), rtol=1e-6, atol=1e-8)


@pytest.mark.parametrize("source", ["injected", "lightning"])
def test_a_step_that_was_not_validated_does_not_inherit_an_earlier_loss(root, tmp_path, capsys, source):
    validated, later = (saved(root, source, steps).path for steps in (3, 4))
    ckpt("merge", validated, later, "--out", tmp_path / "out", *BY_LOSS, code=2)
    assert str(later) in capsys.readouterr().err


# ---- checkpoints that lack a fact ---------------------------------------------------------------------------


def save_whole(path, weights, **metadata):
    with Writer(path) as writer:
        writer.begin(TensorState(name, "weight", "F32", tuple(value.shape)) for name, value in weights.items())
        for name, value in weights.items():
            writer.put(name, "weight", value.numpy().tobytes())
        writer.commit(Details(metadata=metadata))


def test_an_added_adapter_without_its_config_is_not_exported_as_a_plain_model(root, tmp_path, capsys):
    config = json.loads((root / "llama" / "config.json").read_text())
    save_whole(tmp_path / "job", saved(root, "injected", 3).weights, model_config=config)
    ckpt("export", tmp_path / "job", tmp_path / "out", "--allow-lossy", code=2)
    assert "adapter_config.json" in capsys.readouterr().err


def test_an_adapter_export_names_what_the_checkpoint_does_not_record(root, tmp_path, capsys):
    last = saved(root, "resized", 3)
    save_whole(tmp_path / "job", last.weights, model_config=open_any(last.path).metadata["model_config"])
    ckpt("export", tmp_path / "job", tmp_path / "out")
    notes = capsys.readouterr().err
    assert "were trained" in notes
    assert "resized" in notes


def test_an_adapter_that_peft_computes_when_it_saves_is_refused(root, tmp_path, capsys):
    model = peft.get_peft_model(
        base_of(root, "llama"), peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    )
    save_whole(tmp_path / "job", model.state_dict(), model_config=json.loads(configs_of(model)["config"]))
    ckpt("export", tmp_path / "job", tmp_path / "out", "--allow-lossy", code=2)
    assert "PROMPT_TUNING" in capsys.readouterr().err


def test_base_weights_that_a_random_initialization_has_changed_are_part_of_the_adapter(root, tmp_path):
    config = peft.LoraConfig(r=2, target_modules=["up_proj"], init_lora_weights="pissa_niter_1")
    model = peft.get_peft_model(base_of(root, "llama"), config)
    save_whole(tmp_path / "job", model.state_dict(), model_config=json.loads(configs_of(model)["config"]))
    ckpt("export", tmp_path / "job", tmp_path / "out")
    loaded = peft.PeftModel.from_pretrained(base_of(root, "llama"), tmp_path / "out")
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_a_merge_that_has_layer_numbers_but_no_table_of_names_is_exported(root, tmp_path, capsys):
    last = saved(root, "full", 3)
    numbered = {f"{index // 9}.{name}": value for index, (name, value) in enumerate(last.weights.items())}
    save_whole(tmp_path / "soup", numbered, model_config=open_any(last.path).metadata["model_config"], merge={})
    ckpt("export", tmp_path / "soup", tmp_path / "out")
    assert "generation_config.json" in capsys.readouterr().err
    assert_logits(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "out"), root, "full", last.weights)


def test_a_tied_head_of_an_unknown_name_is_listed_as_lost(root, tmp_path, capsys):
    folder = shutil.copytree(root / "opt", tmp_path / "model")
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"architectures": ["OwnForCausalLM"]}))
    ckpt("convert", folder, tmp_path / "out", "--to", "dcp:dp=1", code=7)
    assert "output layer" in capsys.readouterr().err
    ckpt("export", folder, tmp_path / "out")


CLASSES = [
    *("GPT2LMHeadModel", "T5ForConditionalGeneration", "BartForConditionalGeneration", "BertForMaskedLM"),
    *(
        pytest.param(name, marks=pytest.mark.long)
        for name in (
            *("BloomForCausalLM", "MambaForCausalLM", "WhisperForConditionalGeneration", "T5EncoderModel"),
            *("MT5ForConditionalGeneration", "UMT5ForConditionalGeneration", "LongT5ForConditionalGeneration"),
            *("MBartForConditionalGeneration", "PegasusForConditionalGeneration", "M2M100ForConditionalGeneration"),
            *("BartForSequenceClassification", "BertForPreTraining", "RobertaForMaskedLM", "XLMRobertaForMaskedLM"),
            *("DistilBertForMaskedLM", "ModernBertForMaskedLM", "Gemma3ForConditionalGeneration", "T5Model"),
        )
    ),
]


@pytest.mark.parametrize("name", CLASSES)
def test_the_table_of_ties_agrees_with_transformers(name):
    kind = getattr(transformers, name)
    with torch.device("meta"):
        model = kind(kind.config_class())
    stored = model.state_dict().keys() - model.all_tied_weights_keys.keys()
    found = {alias: owner for classes, owner, alias in TIES if owner in stored and re.fullmatch(classes, name)}
    assert found == model.all_tied_weights_keys
