"""Tensor subclasses, quantized weights and very many dimensions are read, or get a message that is true."""

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file, save_file
from torch.testing._internal.two_tensor import TwoTensor

from holdfast.ckpt.cli import main
from holdfast.ckpt.tensors import load


def test_a_subclass_is_read_as_its_inner_tensors(tmp_path, capsys):
    inner = {"w.a": torch.ones(2), "w.b": torch.zeros(2)}
    torch.save({"w": TwoTensor(*inner.values())}, source := tmp_path / "a.pt")
    assert main(["export", str(source), str(tmp_path / "out")]) == 0
    torch.testing.assert_close(load_file(tmp_path / "out/model.safetensors"), inner)
    assert "read as their inner tensors" in capsys.readouterr().err
    assert main(["convert", str(source), str(tmp_path / "b.pt"), "--to", "torch"]) == 7


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_an_export_needs_no_consent_for_optimizer_state_that_it_cannot_read(tmp_path):
    moment = TwoTensor(torch.ones(2), torch.zeros(2))
    optimizer = {"state": {"w": {"exp_avg": moment}}, "param_groups": [{"params": ["w"]}]}
    state = {"model": {"w": torch.ones(2)}, "optimizer": optimizer}
    torch.save(state, tmp_path / "a.pt")
    dcp.save(state, checkpoint_id=tmp_path / "dcp", no_dist=True)
    for name in ("a.pt", "dcp"):
        assert main(["export", str(tmp_path / name), str(tmp_path / f"{name}-out")]) == 0
        assert main(["convert", str(tmp_path / name), str(tmp_path / "b.pt"), "--to", "torch"]) == 7
    assert torch.equal(load(tmp_path / "dcp", state="exp_avg.b")["w"], moment.b)


def test_too_many_dimensions_are_a_limit_and_not_damage(tmp_path, capsys):
    for save, name in ((torch.save, "a.pt"), (save_file, "a.safetensors")):
        save({"w": torch.ones((1,) * 17)}, tmp_path / name)
        assert main(["inspect", str(tmp_path / name)]) == 4
        assert "has 17 dimensions, but Holdfast supports at most 16" in capsys.readouterr().err


@pytest.mark.parametrize("dtype", [torch.float8_e4m3fn, torch.uint8], ids=str)
def test_dtype_says_which_weights_stay_quantized(dtype, tmp_path, capsys):
    save_file({"w": torch.ones(2, 2).to(dtype), "scale": torch.ones(1)}, source := tmp_path / "a.safetensors")
    assert main(["export", str(source), str(tmp_path / "out"), "--dtype", "fp32"]) == 0
    assert "stay quantized and are not converted to F32, such as w" in capsys.readouterr().err


def test_the_fused_tensors_of_torchtitan_0_4_give_the_same_model_as_the_earlier_ones(tmp_path):
    rows = {"attention.wq": 16, "attention.wk": 8, "attention.wv": 8, "feed_forward.w1": 6, "feed_forward.w3": 6}
    apart = {f"layers.0.{name}.weight": torch.randn(count, 16) for name, count in rows.items()}
    layer = [f"layers.0.{name}" for name in ("attention.wo", "feed_forward.w2", "attention_norm", "ffn_norm")]
    common = {f"{name}.weight": torch.randn(16, 16) for name in ("tok_embeddings", "norm", *layer)}
    *attention, gate, up = apart.values()
    by_head = torch.cat([weight.view(2, -1, 16) for weight in attention], 1).flatten(0, 1)
    fused = {
        "layers.0.attention.qkv_linear.wqkv.weight": by_head,
        "layers.0.feed_forward.w13.weight": torch.stack([gate, up]),
    }
    options = ["--layout", "llama-torchtitan:reverse", "--set", "heads=4", "--set", "kv_heads=2"]
    for name, own in (("apart", apart), ("fused", fused)):
        torch.save(common | own, tmp_path / f"{name}.pt")
        assert main(["export", str(tmp_path / f"{name}.pt"), str(tmp_path / name), *options]) == 0
    torch.testing.assert_close(load(tmp_path / "fused"), load(tmp_path / "apart"), rtol=0, atol=0)
