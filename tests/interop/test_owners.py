"""Files that the installed DeepSpeed, torchtitan, transformers and PEFT write are converted as their owners expect.

`make test-versions` runs this with the oldest and newest supported releases, and `make test-latest` without pins.
"""

import copy
import importlib.util
import sys
from importlib.metadata import version
from unittest.mock import MagicMock

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

from holdfast.ckpt.cli import main
from holdfast.ckpt.tensors import load
from holdfast.runtime.base.compat.library import minor_version
from holdfast.runtime.protect.state.script_state import ScriptState

from support.keeping import Keeper, save
from support.pretrained import assert_same_weights, exported, randomized, state_of
from support.threaded_job import ThreadedJob

pytestmark = [pytest.mark.usefixtures("lab"), pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]
TEXT = {"vocab_size": 64, "hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT |= {"num_key_value_heads": 2, "use_cache": False}
WORDS = torch.arange(16).view(2, 8)


def ckpt(*words):
    return main([str(word) for word in words])


@pytest.mark.long
@pytest.mark.usefixtures("deepspeed")
def test_deepspeed_continues_muon_and_universal_checkpoints_on_other_ranks(lab, tmp_path):
    saved = {f"{kind}{stage}": (kind, {"stage": stage}) for kind in ("Muon", "Adam") for stage in (2, 3)}
    saved["reordered"] = ("Muon", {"stage": 2, "round_robin_gradients": True})
    conversions = [(source, stage) for source in saved for stage in (2, 3)]
    # Before 0.19, ZeRO-3 has no Muon. In 0.19.0, its update gathers unequal shapes, which gloo refuses.
    if minor_version(version("deepspeed")) < (0, 19) or version("deepspeed") == "0.19.0":
        del saved["Muon3"]
        conversions = [(source, stage) for source, stage in conversions if source in saved]
        conversions = [(source, stage) for source, stage in conversions if (saved[source][0], stage) != ("Muon", 3)]
    lab.deepspeed_cases(2, cases=saved, folder=str(tmp_path))
    loaded = {}
    for source, stage in conversions:
        kind = saved[source][0]
        target = f"deepspeed:zero{stage},dp=3" if kind == "Muon" else f"deepspeed-universal:zero{stage}"
        assert ckpt("reshard", tmp_path / source, tmp_path / f"{source}-{stage}", "--to", target) == 0
        assert ckpt("diff", tmp_path / source, tmp_path / f"{source}-{stage}", "--common", "--tensors-only") == 0
        loaded[f"{source}-{stage}"] = (kind, {"stage": stage})
    lab.deepspeed_cases(3, cases=loaded, load=tmp_path)
    assert ckpt("convert", tmp_path / "Muon2", tmp_path / "out", "--to", "deepspeed-universal") == 2


def titan_llama(monkeypatch):
    """Return torchtitan's smallest Llama, its own converter, and the later mapping that its release needs."""
    if importlib.util.find_spec("torchtitan") is None:
        pytest.skip("torchtitan is not installed: make test-interop")
    if importlib.util.find_spec("triton") is None:  # Its import needs triton, for kernels that this model does not use.
        for name in ("torch._inductor.compile_fx", "torch.nn.attention.flex_attention"):
            importlib.import_module(name)  # These must see that it is absent.
        for name in ("triton", "triton.language"):
            monkeypatch.setitem(sys.modules, name, MagicMock())
    llama = importlib.import_module("torchtitan.models.llama3")
    if minor_version(version("torchtitan")) < (0, 3):
        config = llama.llama3_args["debugmodel"]
        return llama.Transformer(config), llama.Llama3StateDictAdapter(config, None), []
    from torchtitan.config.parallelism import ParallelismConfig
    from torchtitan.models.llama3.state_dict_adapter import Llama3StateDictAdapter

    config = llama.build_model_config("debugmodel", parallelism=ParallelismConfig(), seq_len=16)
    return config.build(), Llama3StateDictAdapter(config, None), ["--layout", "torchtitan-0.4"]


@pytest.mark.long
def test_torchtitans_llama_converts_as_with_its_own_adapter(tmp_path, monkeypatch):
    model, adapter, later = titan_llama(monkeypatch)
    state = dict(randomized(model).state_dict())
    dcp.save(state, checkpoint_id=tmp_path / "titan", no_dist=True)
    heads = ("--set", "heads=16")
    assert ckpt("export", tmp_path / "titan", tmp_path / "hf", "--layout", "llama-torchtitan:reverse", *heads) == 0
    torch.testing.assert_close(load_file(tmp_path / "hf/model.safetensors"), adapter.to_hf(state), rtol=0, atol=0)
    assert ckpt("convert", tmp_path / "hf", tmp_path / "back", "--layout", "llama-torchtitan", *later, *heads) == 0
    torch.testing.assert_close(load(tmp_path / "back"), state, rtol=0, atol=0)


def small(kind):
    import transformers

    if kind == "experts":
        config = transformers.MixtralConfig(**TEXT, num_local_experts=12)
        return randomized(transformers.MixtralForCausalLM(config))
    vision = transformers.CLIPVisionConfig(**TEXT, image_size=8, patch_size=8)
    config = transformers.LlavaConfig(vision_config=vision, text_config=transformers.LlamaConfig(**TEXT))
    return randomized(transformers.LlavaForConditionalGeneration(config))


@pytest.mark.parametrize("kind", ["experts", "vision"])
def test_a_model_that_transformers_saves_under_other_names_resumes_and_exports(kind, host, tmp_path):
    def step(model, optimizer):
        model(input_ids=WORDS, labels=WORDS).loss.backward()
        optimizer.step()
        optimizer.zero_grad()

    model = small(kind)
    step(model, optimizer := torch.optim.AdamW(model.parameters()))
    model.save_pretrained(folder := tmp_path / "saved")
    torch.save(optimizer.state_dict(), folder / "optimizer.pt")
    objects = {"model": (resumed := small(kind)), "optimizer": torch.optim.AdamW(resumed.parameters())}
    Keeper(ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu")), 0, 1, "").resume(1, folder)
    step(model, optimizer)
    step(**objects)
    assert_same_weights(resumed, model)
    export, merge = exported(resumed, host.manager_socket, tmp_path)
    assert export.config._attn_implementation == model.config._attn_implementation
    assert torch.equal(export(WORDS).logits, model(WORDS).logits)
    assert_same_weights(merge, model)
    if kind == "experts":
        data = [{"input_ids": row, "labels": row} for row in WORDS]
        options = {"optimizer": torch.optim.AdamW, "data": data, "microbatch_size": 1, "microbatches": 2, "stages": 2}
        (job := ThreadedJob(2, "exact", resume=1, checkpoint=folder, model=small(kind), **options)).train(3)
        assert job.losses[3] == pytest.approx(model(input_ids=WORDS, labels=WORDS).loss.item(), abs=1e-5)


@pytest.mark.parametrize("kind", ["experts", "vision"])
def test_an_adapter_that_peft_has_saved_resumes_and_exports(kind, tmp_path):
    import peft

    base = small(kind)
    config = peft.LoraConfig(target_modules=["q_proj"], init_lora_weights=False)
    model, resumed = (peft.get_peft_model(copy.deepcopy(base), config) for _ in range(2))
    model.save_pretrained(tmp_path / "saved")
    Keeper(state_of(resumed), 0, 1, "").resume(0, tmp_path / "saved")
    assert_same_weights(resumed, model)
    assert ckpt("export", tmp_path / "saved", tmp_path / "out") == 0
    assert_same_weights(peft.PeftModel.from_pretrained(base, tmp_path / "out"), model)


def test_an_export_that_from_pretrained_would_transpose_is_refused(host, tmp_path, monkeypatch, capsys):
    pytest.importorskip("transformers", minversion="5")  # Earlier ones convert no tensors.
    from transformers import conversion_mapping
    from transformers.core_model_loading import Transpose, WeightConverter

    rule = WeightConverter("o_proj.weight", "o_proj.weight", operations=[Transpose(0, 1)])
    monkeypatch.setattr(conversion_mapping, "get_model_conversion_mapping", lambda model: [rule])
    state = state_of(small("experts"))
    state.step = 1
    Keeper(state, 0, 1, host.manager_socket).keep()
    assert ckpt("export", save(host.manager_socket, 1, 1, tmp_path), tmp_path / "out") == 2
    assert "from_pretrained() would convert tensors such as" in capsys.readouterr().err
