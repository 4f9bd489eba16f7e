"""A model folder has what from_pretrained() needs, or is refused. transformers is the oracle."""

import importlib
import json
import shutil
import sys
from pathlib import Path

import peft
import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from holdfast.ckpt.cli import loader, main
from holdfast.ckpt.saver.step_selection import companions_in
from holdfast.proto import env
from holdfast.runtime.base.state.model_configs import for_export
from holdfast.runtime.protect.state.script_state import ScriptState

from support import keeping
from support.pretrained import assert_same_weights, randomized, state_of

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")
SIZES = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
EXPERTS = {"num_key_value_heads": 2, "num_local_experts": 2}
ROBERTA = "RobertaForSequenceClassification"


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def ckpt(line):
    return main(line.split() + ["--no-sync"] * (not line.startswith("diff")))


def tiny(name=ROBERTA, **more):
    kind = getattr(transformers, name)
    return randomized(kind(kind.config_class(**SIZES, **more, architectures=[name])))


def save_in_dcp(model, prefix="", *, without="?", **config):
    weights = {prefix + name: tensor for name, tensor in model.state_dict().items() if without not in name}
    dcp.save({"model": weights}, checkpoint_id="saved", no_dist=True)
    Path("saved/config.json").write_text(json.dumps(json.loads(model.config.to_json_string()) | config))


def save_as_job(module, host):
    return save_state(state_of(module), host)


def save_state(state, host):
    state.step = 1
    keeping.Keeper(state, 0, 1, host.manager_socket).keep()
    return keeping.save(host.manager_socket, 1, 1, Path.cwd())


def assert_loads(model, folder="out"):
    assert_same_weights(type(model).from_pretrained(folder), model)


@pytest.mark.parametrize(
    ("name", "more", "prefix"),
    [
        (ROBERTA, {}, "model."),
        ("RobertaForMaskedLM", {}, "module.task.net."),
        ("BertModel", {}, "encoder."),
        ("MixtralForCausalLM", EXPERTS, "net."),
    ],
)
def test_the_loader_decides_which_prefix_is_a_wrappers(name, more, prefix, capsys):
    save_in_dcp(model := tiny(name, **more), prefix)
    assert ckpt("export saved out") == ckpt("merge saved saved --out merged --to hf") == 0
    assert "not checked" not in capsys.readouterr().err
    assert_loads(model)
    assert_loads(model, "merged")
    assert name == "MixtralForCausalLM" or ckpt("diff saved out --weights-only") == 0


@pytest.mark.parametrize(
    "fault", [{"without": "out_proj"}, {"intermediate_size": 4}, {"architectures": ["RobertaForMaskedLM"]}]
)
@pytest.mark.parametrize("command", ["export saved out", "merge saved saved --to hf --out out"])
def test_a_folder_that_would_get_random_weights_is_refused(command, fault, capsys):
    save_in_dcp(tiny(), "model.", **fault)
    assert ckpt(f"{command} --allow-lossy") == 7
    assert "from_pretrained() would not load" in capsys.readouterr().err
    assert not Path("out").exists()


def test_a_part_of_a_saved_model_is_not_passed_off_as_the_model():
    tiny().save_pretrained("saved")
    assert ckpt("export saved out --module roberta") == 7


@pytest.mark.parametrize(
    ("config", "why"),
    [
        ({"auto_map": {"AutoConfig": "own.Config"}}, "the checkpoint's own code"),
        ({"architectures": ["pipeline"]}, "has no model pipeline"),
        ({"num_attention_heads": 3}, "cannot build the model"),
        ({}, "transformers is not installed"),
    ],
)
def test_a_check_that_is_impossible_is_reported(config, why, capsys, monkeypatch):
    save_in_dcp(tiny(), **config)
    Path("saved/own.py").write_text("raise SystemExit('it has run')")
    if not config:
        monkeypatch.setitem(sys.modules, "transformers", None)
    assert ckpt("export saved out") == 0
    assert why in capsys.readouterr().err


def test_a_saved_folder_and_a_jobs_own_model_need_no_check(host, monkeypatch):
    monkeypatch.setattr(loader, "find_spec", lambda name: pytest.fail("nothing is in doubt"))
    (model := tiny()).save_pretrained("saved")
    assert ckpt("export saved out") == ckpt(f"export {save_as_job(model, host)} other") == 0


@pytest.mark.parametrize(("name", "more"), [(ROBERTA, {}), ("MixtralForCausalLM", EXPERTS)])
def test_a_job_records_the_model_inside_its_wrapper(name, more, host):
    wrapper = torch.nn.ModuleDict({"model": (model := tiny(name, **more))})
    wrapper.config = model.config
    saved = save_as_job(wrapper, host)
    assert ckpt(f"export {saved} out") == ckpt(f"diff {saved} out --weights-only") == 0
    assert_loads(model)
    model.save_pretrained("expected")
    assert load_file("out/model.safetensors").keys() == load_file("expected/model.safetensors").keys()
    assert ckpt(f"convert {saved} file.pt --to torch --allow-lossy") == ckpt("export file.pt again --module model") == 0
    wrapper.load_state_dict(torch.load("file.pt")["model"])
    assert_loads(model, "again")


def test_a_jobs_average_of_a_wrapper_is_exported_as_the_model_inside(host):
    class Averages:
        def state_dict(self):
            return {"first": torch.optim.swa_utils.AveragedModel(wrappers[1]).state_dict()}

        def load_state_dict(self, state):
            pass

    wrappers = [torch.nn.ModuleDict({"net": tiny("LlamaForCausalLM", tie_word_embeddings=True)}) for _ in range(2)]
    objects = {"model": wrappers[0], "averages": Averages()}
    saved = save_state(ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu")), host)
    assert ckpt(f"export {saved} out --module averages.first") == 0
    assert_loads(wrappers[1].net)


def test_each_model_of_a_wrapper_is_exported_with_its_own_configuration(host, capsys):
    models = {"teacher": tiny("BertModel"), "student": tiny()}
    saved = save_as_job(torch.nn.ModuleDict(models), host)
    assert ckpt(f"export {saved} both") == 0
    assert "--module student or --module teacher" in capsys.readouterr().err
    assert not Path("both/config.json").exists()
    for key, model in models.items():
        assert ckpt(f"export {saved} {key} --module {key}") == 0
        assert_loads(model, key)


@pytest.mark.parametrize("is_trained", [True, False])
def test_a_wrapper_with_parameters_of_its_own_is_not_the_model(is_trained, host):
    other = torch.nn.Linear(8, 2) if is_trained else torch.nn.CrossEntropyLoss(torch.rand(2))
    saved = save_as_job(torch.nn.ModuleDict({"model": (model := tiny()), "other": other}), host)
    assert ckpt(f"export {saved} out") == 0
    assert "other.weight" in load_file("out/model.safetensors")
    assert Path("out/config.json").exists() != is_trained
    if not is_trained:
        assert_loads(model)


@pytest.mark.parametrize("options", ["", "--module net"])
def test_an_adapter_inside_a_wrapper_is_exported_with_what_has_changed_in_its_base(options, host):
    tiny("LlamaForCausalLM").save_pretrained("base")
    config = peft.LoraConfig(r=2, target_modules=["up_proj"], init_lora_weights=False)
    model = peft.get_peft_model(transformers.LlamaForCausalLM.from_pretrained("base"), config)
    norm = model.get_base_model().model.norm.weight.requires_grad_()
    optimizer = torch.optim.SGD([weight for weight in model.parameters() if weight.requires_grad], lr=1)
    objects = {"model": torch.nn.ModuleDict({"net": model}), "optimizer": optimizer}
    state = ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu"))
    state.begin_training()
    norm.data += 1
    model.get_base_model().lm_head.weight.data += 1
    saved = save_state(state, host)
    assert [ckpt(f"merge {saved} {saved} --out merged {to}") for to in ("--to hf", "")] == [2, 0]
    for source, out in ((saved, "out"), ("merged", "other")):
        assert ckpt(f"export {source} {out} {options}") == 0
        assert len(load_file(f"{out}/adapter_model.safetensors")) == 4
        base = transformers.LlamaForCausalLM.from_pretrained("base")
        assert_same_weights(peft.PeftModel.from_pretrained(base, out), model)


OWN_CODE = {
    "own_settings.py": """
import transformers
class Settings(transformers.PretrainedConfig):
    model_type = "own"
""",
    "own_layers.py": "import torch\ndef layer(): return torch.nn.Linear(2, 2)",
    "own_network.py": """
import transformers
from .own_layers import layer
from .own_settings import Settings
class Network(transformers.PreTrainedModel):
    config_class = Settings
    def __init__(self, config):
        super().__init__(config)
        self.layer = layer()
        self.post_init()
""",
}


def test_a_jobs_folder_has_the_models_own_code_as_save_pretrained_writes_it(host, tmp_path, monkeypatch):
    Path("own_package").mkdir()
    for name, text in OWN_CODE.items():
        Path("own_package", name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("LOCAL_RANK", "0")
    monkeypatch.setenv(env.SETUP_RECORDS, str(tmp_path))
    code = importlib.import_module("own_package.own_network")
    code.Settings.register_for_auto_class()
    code.Network.register_for_auto_class("AutoModel")
    wrapper = torch.nn.ModuleDict({"model": code.Network(code.Settings())})
    for_export([], 1, [wrapper])
    saved = save_as_job(wrapper, host)
    shutil.copytree(companions_in(tmp_path, 1), saved, dirs_exist_ok=True)  # as the saver adds them
    assert ckpt(f"export {saved} out") == 0
    wrapper.model.save_pretrained("expected")
    files = [{path.name: path.read_bytes() for path in Path(folder).iterdir()} for folder in ("out", "expected")]
    assert files[0].keys() == files[1].keys() >= OWN_CODE.keys()
    assert json.loads(files[0]["config.json"]) == json.loads(files[1]["config.json"])


def save_lora(folder, stem, *, alpha=4, modules=("to_q", "to_k")):
    """Write the header as diffusers does."""
    text = json.dumps({"unet.lora_alpha": alpha, "unet.target_modules": modules}, indent=2, sort_keys=True)
    Path(folder).mkdir()
    weights = {"unet.to_q.lora_A.weight": torch.rand(2, 4), "unet.to_q.lora_B.weight": torch.rand(4, 2)}
    save_file(weights, f"{folder}/{stem}.safetensors", {"format": "pt", "lora_adapter_metadata": text})
    return text


@pytest.mark.parametrize("stem", ["pytorch_lora_weights", "style"])
def test_the_settings_in_a_header_survive_and_must_agree_in_a_merge(stem):
    texts = [save_lora("a", stem), save_lora("b", stem, modules=("to_k", "to_q"))]
    save_lora("c", stem, alpha=8)
    assert ckpt("export a exported") == ckpt("merge a b --out merged --to hf") == 0
    assert ckpt("merge a b --out between") == ckpt("merge between a --out again --to hf") == 0
    for folder in ("exported", "merged", "again"):
        [path] = Path(folder).glob("*.safetensors")
        with safe_open(path, "pt") as file:
            assert file.metadata()["lora_adapter_metadata"] in texts
    assert ckpt("merge a c --out refused --to hf") == 7


@pytest.mark.parametrize(("change", "code"), [("last call", 0), ("readme", 0), ("words", 7), ("code", 7)])
def test_a_merge_refuses_sources_whose_tokenizers_or_code_differ(change, code):
    tokenizer = transformers.GPT2Tokenizer(vocab={"<|endoftext|>": 0, "a": 1, "b": 2}, merges=[])
    for folder in "ab":
        tiny(auto_map={"AutoModel": "own.Model"}).save_pretrained(folder)
        Path(folder, "own.py").write_text(folder * (change == "code"))
        Path(folder, "README.md").write_text(folder * (change == "readme"))
        tokenizer.save_pretrained(folder)
        if change == "words":
            tokenizer.add_tokens(["c"])
        if change == "last call":
            tokenizer("ab", truncation=True, max_length=1)
    assert ckpt("merge a b --out out --to hf") == code
    assert code or transformers.GPT2Tokenizer.from_pretrained("out")("ba").input_ids == [2, 1]
