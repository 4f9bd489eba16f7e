"""An unusual tensor does not keep the commands from the others, and comparing nothing is not "equal"."""

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file, save_file

from holdfast.ckpt.cli import main


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("source", "target"), [("float32", "bfloat16"), ("float32", "float16"), ("bfloat16", "float16")]
)
def test_the_extremes_of_a_mask_become_those_of_the_exported_dtype(source, target):
    def mask(name):
        limits = torch.finfo(dtype := getattr(torch, name))
        return torch.tensor([limits.min, 0.5, limits.max, -torch.inf], dtype=dtype)

    save_file({"mask": mask(source)}, "m.safetensors")
    assert main(["export", "m.safetensors", "out", "--dtype", target, "--allow-lossy"]) == 0
    assert load_file("out/model.safetensors")["mask"].equal(mask(target))


def test_a_conjugated_view_in_dcp_is_listed_as_a_loss(capsys):
    state = {"model": {"w": torch.ones(2), "c": torch.tensor([1 + 2j]).conj()}, "own": torch.tensor([1j]).conj()}
    dcp.save(state, checkpoint_id="saved", no_dist=True)
    assert main(["convert", "saved", "out.pt", "--to", "torch"]) == 7
    assert "model.c, own" in capsys.readouterr().err
    assert main(["export", "saved", "out", "--allow-lossy"]) == 0
    assert load_file("out/model.safetensors").keys() == {"w"}
    assert main(["diff", "saved", "out", "--weights-only"]) == 0
    assert "model.c" in capsys.readouterr().out.splitlines()[-1].partition("not compared")[2]


def test_checkpoints_without_a_common_tensor_are_not_equal():
    for name in "ab":
        save_file({name: torch.ones(2)}, f"{name}.safetensors")
    assert main(["diff", "a.safetensors", "b.safetensors", "--common"]) == 1
