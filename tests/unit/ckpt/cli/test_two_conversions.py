"""Sources x two formats: the model folder at the end gives the source's logits in its library, or a step is refused."""

import copy
import json
from pathlib import Path

import peft
import pytest
import torch
import torch.distributed.checkpoint as dcp
import transformers
from safetensors import safe_open
from safetensors.torch import load_file, save_file

from holdfast.ckpt.cli import main
from holdfast.runtime.protect.state.script_state import ScriptState

from support import keeping
from support.pretrained import randomized
from support.variants import long_except

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
SIZES = {"vocab_size": 16, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
TOKENS = torch.arange(8)[None]
OWN_CODE = """
import transformers
class Doubled(transformers.LlamaForCausalLM):
    def forward(self, tokens):
        output = super().forward(tokens)
        output.logits = 2 * output.logits
        return output
"""


def llama(**more):
    config = transformers.LlamaConfig(**SIZES, **more, architectures=["LlamaForCausalLM"])
    return randomized(transformers.LlamaForCausalLM(config))


def logits_of(folder):
    return transformers.AutoModelForCausalLM.from_pretrained(folder, trust_remote_code=True)(TOKENS).logits


# Each source saves itself, and returns its logits and the function that computes those of a model folder.


def tied_once(host):
    (model := llama(tie_word_embeddings=True)).save_pretrained("saved")
    return model(TOKENS).logits, logits_of


def tied_twice(host):
    model = llama(tie_word_embeddings=True)
    dcp.save({"model": {n: t.clone() for n, t in model.state_dict().items()}}, checkpoint_id="saved", no_dist=True)
    model.config.save_pretrained("saved")
    return model(TOKENS).logits, logits_of


def own_code(host):
    (model := llama(auto_map={"AutoModelForCausalLM": "own.Doubled"})).save_pretrained("saved")
    Path("saved/own.py").write_text(OWN_CODE)
    return 2 * model(TOKENS).logits, logits_of


def merged_adapter(host):
    base = llama()
    config = peft.LoraConfig(r=2, target_modules=["up_proj"], init_lora_weights=False)
    model = peft.get_peft_model(copy.deepcopy(base), config)
    optimizer = torch.optim.SGD([weight for weight in model.parameters() if weight.requires_grad], lr=1)
    state = ScriptState({"model": model, "optimizer": optimizer}, rank=0, world_size=1, device=torch.device("cpu"))
    state.begin_training()
    layer = model.get_base_model().model.layers[0].mlp.up_proj
    layer.base_layer.weight.data += layer.get_delta_weight("default")
    state.step = 1
    keeping.Keeper(state, 0, 1, host.manager_socket).keep()
    keeping.save(host.manager_socket, 1, 1, Path.cwd()).rename("saved")
    return model(TOKENS).logits, lambda folder: peft.PeftModel.from_pretrained(base, folder)(TOKENS).logits


def settings_in_header(host):
    """diffusers keeps a LoRA's settings in the header, and hands them to peft."""
    base = llama()
    settings = {"r": 2, "lora_alpha": 64, "target_modules": ["up_proj"], "init_lora_weights": False}
    model = peft.inject_adapter_in_model(peft.LoraConfig(**settings), copy.deepcopy(base))
    Path("saved").mkdir()
    header = {"format": "pt", "lora_adapter_metadata": json.dumps(settings)}
    save_file(peft.get_peft_model_state_dict(model), "saved/pytorch_lora_weights.safetensors", header)

    def logits(folder):
        [path] = Path(folder).glob("*.safetensors")
        with safe_open(path, "pt") as file:
            found = json.loads(file.metadata()["lora_adapter_metadata"])
        loaded = peft.inject_adapter_in_model(peft.LoraConfig(**found), base)
        peft.set_peft_model_state_dict(loaded, load_file(path))
        return loaded(TOKENS).logits

    return model(TOKENS).logits, logits


SOURCES = (tied_once, tied_twice, own_code, merged_adapter, settings_in_header)
FORMATS = ("holdfast", "dcp:dp=2", "torch", "lightning", "accelerate", "trainer")


@pytest.mark.parametrize("second", long_except(FORMATS, "holdfast"))
@pytest.mark.parametrize("first", long_except(FORMATS, "dcp:dp=2"))
@pytest.mark.parametrize("source", SOURCES)
def test_a_folder_gives_the_sources_logits_unless_a_step_is_refused(source, first, second, host, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(transformers.dynamic_module_utils, "HF_MODULES_CACHE", str(tmp_path / "modules"))
    monkeypatch.syspath_prepend(tmp_path / "modules")
    expected, logits = source(host)
    consent = ["--allow-lossy"] * (source is merged_adapter)  # to lose the job's generators
    for line in (f"convert saved a --to {first}", f"convert a b --to {second}", "export b out"):
        if code := main([*line.split(), "--no-sync", *consent]):
            assert not {first, second} <= {"holdfast", "dcp:dp=2"}, "these formats have a place for everything"
            assert (code, Path(line.split()[2]).exists()) == (7, False)
            return
    torch.testing.assert_close(logits("out"), expected, rtol=0, atol=0)
