"""A tensor that no reader expects is converted or reported in every format, and replicas are compared."""

import io
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from holdfast.ckpt.cli import main
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.formats.builder import Builder
from holdfast.ckpt.formats.pickles.inert import Instance
from holdfast.ckpt.formats.pickles.pickling import Construct
from holdfast.ckpt.formats.torch_files.read import Stored, read_torch
from holdfast.ckpt.formats.torch_files.write import Tensor, scalar, write_torch
from holdfast.ckpt.universal.tools.adopt import adopt

FORMATS = ["deepspeed:zero2,dp=2", "deepspeed:zero3,dp=2", "deepspeed-universal:zero2", "fsdp2:dp=2", "fsdp-ranks"]
FORMATS += ["hf:file_bytes=40", "trainer", "accelerate", "lightning", "torch"]
MARK = 1234.5678


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def ckpt(line):
    return main(line.split())


def source_in(form):
    """Write a trained model to "source", and return the files that hold its tensors."""
    model = torch.nn.Sequential(torch.nn.Linear(3, 5), torch.nn.BatchNorm1d(5, affine=False))
    model.register_buffer("counts", torch.arange(3))
    optimizer = torch.optim.AdamW(model.named_parameters())
    model(torch.rand(4, 3)).square().sum().backward()
    optimizer.step()
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, "plain.pt")
    if form == "fsdp-ranks":
        Path("source").mkdir()
        torch.save(model.state_dict(), "source/model_world_size_1_rank_0.pt")
        torch.save(optimizer.state_dict(), "source/optim_world_size_1_rank_0.pt")
    else:
        assert ckpt(f"convert plain.pt source --to {form} --allow-lossy --no-sync") == 0
    checkpoint = open_any("source")
    return [checkpoint.root / file for file in checkpoint.by_file()]


def edit(file, change):
    """Rewrite a torch.save file that may name DeepSpeed's classes."""
    data = file.read_bytes()

    def writable(value):
        if isinstance(value, Stored):
            return Tensor(value.dtype, value.shape, lambda: [data[value.offset :][: value.nbytes]])
        if isinstance(value, Instance):
            return Construct(value.cls, writable(value.args), writable(value.state), new=value.state is not None)
        if isinstance(value, dict):
            return {key: writable(item) for key, item in value.items()}
        return type(value)(map(writable, value)) if isinstance(value, (list, tuple)) else value

    value = writable(read_torch(file.parent, file.name))
    change(value)
    file.unlink()
    write_torch(file, value)


def plant(file):
    if file.suffix == ".safetensors":
        save_file({name: t.clone() for name, t in load_file(file).items()} | {"planted": torch.tensor(MARK)}, file)
    elif file.suffix == ".distcp":
        torch.save(torch.tensor(MARK), archive := io.BytesIO())
        file.write_bytes(file.read_bytes() + archive.getvalue())
    else:
        edit(file, lambda value: value.update(planted=scalar(MARK)))


@pytest.mark.parametrize("form", FORMATS)
def test_a_planted_tensor_is_converted_or_reported(form, capsys):
    for index, file in enumerate(source_in(form)):
        original = file.read_bytes()
        plant(file)
        capsys.readouterr()
        code = ckpt(f"convert source strict{index} --no-sync")
        message = capsys.readouterr().err
        assert ckpt(f"convert source {index} --no-sync --allow-lossy") == 0
        written = b"".join(path.read_bytes() for path in Path(str(index)).rglob("*.safetensors"))
        if torch.tensor(MARK).numpy().tobytes() not in written:
            assert code == 7
            assert file.name in message
            assert file.name in capsys.readouterr().out
            assert ckpt(f"diff source {index} --common --tensors-only") == 1
            assert ckpt("export source model") == 7
            ckpt("verify source")
            assert "some tensors are not supported" in capsys.readouterr().out
        file.write_bytes(original)


@pytest.mark.parametrize("form", [form for form in FORMATS if not form.startswith("fsdp2")])
def test_a_tensor_that_a_reader_forgets_refuses_the_conversion(form, monkeypatch, capsys):
    source_in(form)
    add = Builder.add
    monkeypatch.setattr(
        Builder, "add", lambda self, name, *rest, **role: name == "counts" or add(self, name, *rest, **role)
    )
    assert ckpt("convert source out") == 7
    assert "counts [3]" in capsys.readouterr().err


def test_a_file_with_deepspeeds_name_that_no_reader_opens_is_listed(capsys):
    folder = source_in("deepspeed:zero2,dp=2")[0].parent
    torch.save({"w": torch.ones(2)}, folder / "future_model_states.pt")
    assert ckpt("convert source out") == 7
    assert "w [2] in future_model_states.pt" in capsys.readouterr().err


def test_a_full_verification_compares_the_buffers_of_zero3_ranks(capsys):
    file = source_in("deepspeed:zero3,dp=2")[0].with_name("zero_pp_rank_1_mp_rank_00_model_states.pt")
    edit(file, lambda value: value["module"].update({"1.running_var": Tensor("F32", (5,), lambda: [bytes(20)])}))
    assert ckpt("verify source") == 0
    assert "running statistics are those of rank 0" in capsys.readouterr().err
    edit(file, lambda value: value["module"].update(counts=Tensor("I64", (3,), lambda: [bytes(24)])))
    assert [ckpt("verify source --quick"), ckpt("verify source"), ckpt("convert source out")] == [0, 1, 7]


def test_a_manifest_that_lacks_a_tensor_of_its_adopted_files_is_not_trusted(capsys):
    source_in("deepspeed:zero2,dp=2")
    checkpoint = open_any("source")
    adopt(replace(checkpoint, states={key: t for key, t in checkpoint.states.items() if t.name != "counts"}))
    assert ckpt("convert source out") == 7
    assert "adopt again" in capsys.readouterr().err


def test_nvme_offload_is_unsupported_and_not_corrupt(capsys):
    source_in("deepspeed:zero3,dp=2")[0].with_name("offloaded_tensors").mkdir()
    assert ckpt("convert source out") == 2
    assert "not supported" in capsys.readouterr().err
