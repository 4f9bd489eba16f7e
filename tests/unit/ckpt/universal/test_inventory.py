"""Every file under a source is converted, copied or reported, and the output keeps the structure of its source."""

import json
import os
import shutil

import pytest
import torch
from safetensors.torch import load_file, save_file

from holdfast.ckpt.cli import main
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.formats.frameworks.progress import trainer_progress
from holdfast.ckpt.tensors import load
from holdfast.ckpt.universal.inventory import fates

BESIDE = {"spiece.model": b"\0\1pieces", "code/modeling_x.py": b"import torch\n", "a/b/empty": b"", "größe.txt": b"1"}
TARGETS = ["holdfast", "fsdp2:dp=2", "deepspeed:zero2,dp=2", "deepspeed-universal", "trainer", "accelerate"]


def ckpt(*words):
    return main([str(word) for word in words])


def put(folder, files):
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder


def model_folder(folder, **files):
    put(folder, {"config.json": b'{"model_type": "x"}', **files})
    save_file({"w": torch.arange(4.0)}, folder / "model.safetensors")
    return folder


@pytest.fixture
def trained(tmp_path):
    net = torch.nn.Linear(3, 2)
    optimizer = torch.optim.Adam(net.parameters())
    net(torch.ones(3)).sum().backward()
    optimizer.step()
    torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, tmp_path / "job.pt")
    return tmp_path / "job.pt"


@pytest.mark.parametrize("form", TARGETS)
def test_files_put_into_a_folder_of_any_format_reach_every_folder_target(form, trained, tmp_path, capsys):
    assert ckpt("convert", trained, tmp_path / "source", "--to", form, "--no-sync") == 0
    source = put(tmp_path / "source", BESIDE)
    for index, to in enumerate(TARGETS):
        middle, out = tmp_path / f"middle{index}", tmp_path / f"out{index}"
        assert ckpt("convert", source, middle, "--to", to, "--no-sync", "--allow-lossy") == 0
        assert ckpt("export", middle, out, "--no-sync") == 0
        assert {name: (out / name).read_bytes() for name in BESIDE} == BESIDE, to
    capsys.readouterr()
    assert ckpt("convert", source, tmp_path / "one.pt", "--to", "torch") == 7
    said = capsys.readouterr().err
    assert all(name in said for name in BESIDE)


@pytest.mark.parametrize("form", TARGETS)
def test_a_folder_written_by_holdfast_has_no_unaccounted_files(form, trained, tmp_path):
    assert ckpt("convert", trained, tmp_path / "source", "--to", form, "--no-sync") == 0
    checkpoint = open_any(tmp_path / "source")
    there = {str(path.relative_to(checkpoint.root)) for path in checkpoint.root.rglob("*") if path.is_file()}
    listed = {name for name, fate in fates(checkpoint).items() if fate == "converted"}
    assert there - listed <= {"trainer_state.json", "MANIFEST.json", "COMMIT"}


def test_transformers_files_beside_a_deepspeed_tag_are_copied_and_older_tags_are_not(trained, tmp_path, capsys):
    run = tmp_path / "checkpoint-7"
    assert ckpt("convert", trained, run, "--to", "deepspeed:zero2,dp=2,tag=global_step7", "--no-sync") == 0
    shutil.copytree(run / "global_step7", run / "global_step5")
    put(run, {"config.json": b'{"model_type": "x", "dtype": "float32"}', "vocab.txt": b"a", "rng_state_0.pth": b"r"})
    assert ckpt("export", run, tmp_path / "out", "--dtype", "bf16", "--allow-lossy") == 0
    said = capsys.readouterr().out
    assert "global_step5" in said
    assert "rng_state_0.pth" in said
    assert sorted(os.listdir(tmp_path / "out")) == ["config.json", "model.safetensors", "vocab.txt"]
    assert json.loads((tmp_path / "out" / "config.json").read_text())["dtype"] == "bfloat16"


@pytest.mark.parametrize("name", ["pytorch_model.bin", "onnx/model.onnx", "checkpoint-5/model.safetensors"])
def test_weights_that_were_not_read_are_kept_by_convert_and_refused_by_export(name, tmp_path, capsys):
    source = model_folder(tmp_path / "source", **{name: b"weights"})
    assert ckpt("convert", source, tmp_path / "kept") == 0
    assert (tmp_path / "kept" / "state" / "opaque" / name).read_bytes() == b"weights"
    assert ckpt("export", source, tmp_path / "out") == 7
    assert name in capsys.readouterr().err
    assert ckpt("export", source, tmp_path / "out", "--allow-lossy") == 0
    assert sorted(os.listdir(tmp_path / "out")) == ["config.json", "model.safetensors"]


@pytest.mark.parametrize(
    "make", [os.mkfifo, lambda path: path.symlink_to("nowhere"), lambda path: path.symlink_to(path.parent)]
)
def test_what_cannot_be_copied_is_refused_by_name(make, tmp_path, capsys):
    source = model_folder(tmp_path / "source")
    make(source / "odd")
    assert ckpt("convert", source, tmp_path / "out") == 7
    assert "odd (" in capsys.readouterr().err
    assert ckpt("convert", source, tmp_path / "out", "--allow-lossy") == 0


def test_a_clone_with_links_exports_from_inside_and_its_repository_is_only_mentioned(tmp_path, capsys, monkeypatch):
    source = model_folder(tmp_path / "source", **{".git/lfs/x.bin": b"1"})
    (source / "vocab.txt").symlink_to(put(tmp_path / "blobs", {"0a": b"words"}) / "0a")
    monkeypatch.chdir(source)
    assert ckpt("export", ".", tmp_path / "out") == 0
    assert [line for line in capsys.readouterr().out.splitlines() if "left out" in line] == [
        "left out: version control or cache data: .git/"
    ]
    assert (tmp_path / "out" / "vocab.txt").read_bytes() == b"words"
    assert not (tmp_path / "out" / "vocab.txt").is_symlink()


def test_a_file_added_after_adoption_is_not_dropped(tmp_path):
    source = model_folder(tmp_path / "source")
    assert ckpt("adopt", source, "--digest") == 0
    put(source, {"vocab.txt": b"late"})
    assert ckpt("export", source, tmp_path / "out") == 0
    assert sorted(os.listdir(tmp_path / "out")) == ["config.json", "model.safetensors", "vocab.txt"]


def test_a_copied_file_of_several_blocks_is_checked_against_its_digest(tmp_path, capsys):
    data = os.urandom(5 << 20)
    assert ckpt("convert", model_folder(tmp_path / "source", **{"big.txt": data}), tmp_path / "ours", "--no-sync") == 0
    assert ckpt("export", tmp_path / "ours", tmp_path / "good", "--no-sync") == 0
    assert (tmp_path / "good" / "big.txt").read_bytes() == data
    put(tmp_path / "ours", {"state/opaque/big.txt": data[:-1] + bytes([data[-1] ^ 1])})
    assert ckpt("export", tmp_path / "ours", tmp_path / "bad", "--no-sync") == 1
    assert "big.txt" in capsys.readouterr().err
    assert not (tmp_path / "bad").exists()


def test_pickled_shards_are_read_through_their_index(tmp_path):
    places = {"a": "pytorch_model-00001-of-00002.bin", "b": "pytorch_model-00002-of-00002.bin"}
    source = put(tmp_path / "source", {"pytorch_model.bin.index.json": json.dumps({"weight_map": places}).encode()})
    for name, file in places.items():
        torch.save({name: torch.ones(2)}, source / file)
    assert ckpt("export", source, tmp_path / "out") == 0
    assert load(tmp_path / "out").keys() == {"a", "b"}
    del places["a"]
    put(source, {"pytorch_model.bin.index.json": json.dumps({"weight_map": places}).encode()})
    assert ckpt("verify", source) == 3


def test_the_configs_of_submodels_name_the_new_type_too(tmp_path):
    config = {"torch_dtype": "float32", "text_config": {"dtype": "float32"}, "loss": {"dtype": "float64"}}
    source = model_folder(tmp_path / "source", **{"config.json": json.dumps(config).encode()})
    assert ckpt("convert", source, tmp_path / "out", "--to", "hf:dtype=fp16", "--allow-lossy") == 0
    expected = {**config, "torch_dtype": "float16", "text_config": {"dtype": "float16"}}
    assert json.loads((tmp_path / "out" / "config.json").read_text()) == expected


@pytest.mark.filterwarnings("error::RuntimeWarning")
@pytest.mark.parametrize(("value", "code"), [(-7e4, 7), (65504.0, 0), (float("-inf"), 0)])
def test_only_finite_values_that_become_infinite_are_refused(value, code, tmp_path):
    save_file({"w": torch.tensor([1.0, value])}, tmp_path / "m.safetensors")
    assert ckpt("export", tmp_path / "m.safetensors", tmp_path / "out", "--dtype", "fp16", "--allow-lossy") == code
    assert code or load_file(tmp_path / "out" / "model.safetensors")["w"].tolist() == [1.0, value]
    assert (tmp_path / "out").exists() == (code == 0)


def test_a_torch_file_keeps_its_nesting(tmp_path):
    def shapes(value):
        if isinstance(value, dict):
            return {key: shapes(item) for key, item in value.items()}
        return [shapes(item) for item in value] if isinstance(value, list) else getattr(value, "shape", value)

    value = {
        "generator": {"0.weight": torch.ones(2), "depth": 3},
        "critics": {1: {"w": torch.ones(3)}},
        "shadow": [torch.ones(4), torch.ones(5)],
        "scale": torch.ones(1),
        "epoch": 2,
    }
    torch.save(value, tmp_path / "a.pt")
    assert ckpt("convert", tmp_path / "a.pt", tmp_path / "ours") == 0
    assert ckpt("convert", tmp_path / "ours", tmp_path / "b.pt", "--to", "torch") == 0
    assert shapes(torch.load(tmp_path / "b.pt")) == shapes(value)


@pytest.mark.parametrize("name", ["job.pt", "m.safetensors"])
def test_a_file_that_ends_early_is_called_an_incomplete_download(name, trained, tmp_path, capsys):
    save_file({"w": torch.ones(100)}, tmp_path / "m.safetensors")
    for size in (300, 20):
        os.truncate(tmp_path / name, size)
        assert ckpt("inspect", tmp_path / name) == 1
        assert "incomplete download" in capsys.readouterr().err


def test_a_metric_of_an_earlier_step_is_not_given_as_the_checkpoints_own():
    history = [{"step": 5, "eval_loss": 2.0, "loss": 3.0}, {"step": 10, "loss": 1.0, "note": "text"}]
    found = trainer_progress({"global_step": 10, "log_history": history})
    assert found == {"step": 10, "loss": 1.0, "last_logged": {"eval_loss": 2.0}}
