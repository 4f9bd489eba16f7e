"""Folders that diffusers, FSDP and DeepSpeed write are read completely, and the outputs load in their owners."""

import shutil
import sys
from pathlib import Path

import diffusers
import peft
import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from holdfast.ckpt.cli import main

from support import stacks, warm

pytestmark = pytest.mark.slow("imports the frameworks")


@pytest.fixture(scope="module")
def real(tmp_path_factory):
    root = tmp_path_factory.mktemp("real")
    script = Path(__file__).parent / "fixtures/real_folders.py"
    warm.run([sys.executable, script, root], cwd=root, env=stacks.environment(stacks.DEEPSPEED))
    return root


def ckpt(*words):
    return main(list(map(str, words)))


def assert_same(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


def files(folder):
    return sorted(str(path.relative_to(folder)) for path in folder.rglob("*"))


@pytest.mark.parametrize("name", ["unet", "unet-shards", "unet-pickled", "unet/diffusion_pytorch_model.safetensors"])
@pytest.mark.parametrize("options", [(), ("--shard-size", "10K")])
def test_diffusers_loads_the_export_of_its_model(real, tmp_path, name, options):
    assert ckpt("export", real / name, tmp_path / "out", *options) == 0
    assert_same(*(diffusers.UNet2DModel.from_pretrained(folder) for folder in (tmp_path / "out", real / "unet")))


def test_the_lora_file_of_diffusers_keeps_its_name(real, tmp_path):
    assert ckpt("export", real / "lora", tmp_path / "out") == 0
    assert files(tmp_path / "out") == files(real / "lora")


def test_diffusers_loads_the_merge_of_two_pipelines(real, tmp_path):
    sources = [real / "pipeline-1", real / "pipeline-2"]
    assert ckpt("merge", *sources, "--out", tmp_path / "out", "--to", "hf") == 0
    one, other, merged = (diffusers.DDPMPipeline.from_pretrained(f).unet for f in (*sources, tmp_path / "out"))
    mean = {name: (tensor + other.state_dict()[name]) / 2 for name, tensor in one.state_dict().items()}
    torch.testing.assert_close(merged.state_dict(), mean)


def test_models_in_subfolders_are_compared_and_return_to_their_subfolders(real, tmp_path, capsys):
    assert ckpt("diff", real / "diffusion-1", real / "diffusion-2", "--weights-only") == 1
    assert "unet.conv_in.weight" in capsys.readouterr().out
    assert ckpt("convert", real / "diffusion-1", tmp_path / "ours") == 0
    assert ckpt("convert", tmp_path / "ours", tmp_path / "back", "--to", "accelerate") == 0
    assert files(tmp_path / "back") == files(real / "diffusion-1")
    assert ckpt("diff", real / "diffusion-1", tmp_path / "back") == 0
    for name in ("unet", "unet_ema"):
        folders = (tmp_path / "back", real / "diffusion-1")
        assert_same(*(diffusers.UNet2DModel.from_pretrained(folder, subfolder=name) for folder in folders))


@pytest.mark.parametrize("name", ["fsdp-full", "fsdp-sharded", "zero"])
def test_a_transformers_folder_exports_without_loss_however_it_was_sharded(real, tmp_path, name):
    assert ckpt("export", real / name, tmp_path / "out") == 0
    expected = transformers.LlamaForCausalLM.from_pretrained(real / f"{name}-model")
    if name == "fsdp-sharded":  # the source has no config
        expected.config.save_pretrained(tmp_path / "out")
    assert_same(transformers.LlamaForCausalLM.from_pretrained(tmp_path / "out"), expected)
    assert ckpt("diff", real / name, real / f"{name}-model", "--weights-only") == 0


def test_a_second_copy_with_other_values_is_a_loss_and_a_difference(real, tmp_path):
    folder = shutil.copytree(real / "zero", tmp_path / "zero")
    weights = load_file(folder / "model.safetensors")
    save_file(weights | {"model.norm.weight": weights["model.norm.weight"] + 1}, folder / "model.safetensors")
    assert ckpt("export", folder, tmp_path / "out") == 7
    assert ckpt("diff", folder, real / "zero", "--weights-only") == 1


def test_fsdp_gets_back_the_files_that_it_loads(real, tmp_path):
    source = shutil.copytree(real / "fsdp-full", tmp_path / "source", ignore=shutil.ignore_patterns("*.safetensors"))
    assert ckpt("convert", source, tmp_path / "ours") == 0
    assert ckpt("convert", tmp_path / "ours", tmp_path / "back", "--to", "trainer") == 0
    for name in ("pytorch_model_fsdp.bin", "optimizer.bin"):
        saved, written = (torch.load(folder / name) for folder in (source, tmp_path / "back"))
        assert saved.pop("param_groups", None) == written.pop("param_groups", None)
        torch.testing.assert_close(written, saved, rtol=0, atol=0)


def test_the_sharded_optimizer_of_fsdp_is_converted(real, tmp_path):
    assert ckpt("convert", real / "fsdp-sharded", tmp_path / "all.pt", "--to", "torch", "--allow-lossy") == 0
    written, saved = torch.load(tmp_path / "all.pt")["optimizer"], torch.load(real / "fsdp-full/optimizer.bin")
    torch.testing.assert_close(list(written["state"].values()), list(saved["state"].values()), rtol=0, atol=0)


def test_peft_loads_an_adapter_that_deepspeed_saved_without_the_tied_base_weights(real, tmp_path):
    assert ckpt("export", real / "zero-lora", tmp_path / "out") == 0
    base = transformers.LlamaForCausalLM.from_pretrained
    folders = (tmp_path / "out", real / "zero-lora-model")
    assert_same(*(peft.PeftModel.from_pretrained(base(real / "zero-model"), folder) for folder in folders))
