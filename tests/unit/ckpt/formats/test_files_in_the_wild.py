"""Weights are read beside any object and from old files, and a file that is not read is named as what it is."""

import argparse
import contextlib
import copy
import functools
import json
import logging
import math
import os
import pickle
import tarfile

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from holdfast.ckpt.cli import main
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.formats.pickles.inert import Global
from holdfast.ckpt.formats.pickles.pickling import Construct
from holdfast.ckpt.formats.torch_files.write import write_torch
from holdfast.ckpt.tensors import load
from holdfast.ckpt.universal.errors import CorruptError

EXACT = {"rtol": 0, "atol": 0}
WEIGHTS = {"w": torch.arange(6.0).view(2, 3)}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def ckpt(line):
    return main(line.split())


@pytest.mark.parametrize(("protocol", "zipped"), [(2, True), (4, False)])
def test_no_value_beside_the_weights_bars_them(protocol, zipped):
    config = argparse.Namespace(key_type=int)
    config.content = [argparse.Namespace(parent=config, value=0.9)]
    clique = [{} for _ in range(30)]
    for node in clique:
        node["neighbours"] = list(clique)
    by_parameter = {nn.Parameter(torch.ones(1)): 1, frozenset([1]): 2}
    others = [config, clique, by_parameter, nn.ReLU().forward, math.cos, max, logging.getLogger("job"), range(3)]
    value = {"others": others, "model": WEIGHTS}
    torch.save(value, "a.pt", pickle_protocol=protocol, _use_new_zipfile_serialization=zipped)
    assert ckpt("convert a.pt own --no-sync") == ckpt("export own out --no-sync") == 0
    torch.testing.assert_close(load_file("out/model.safetensors"), WEIGHTS, **EXACT)


HARMLESS = {
    "logger": [print, logging.info, logging.LoggerAdapter(logging.getLogger("job"), {})],
    "functions": [json.dumps, copy.deepcopy, functools.reduce, os.path.join, isinstance, contextlib.nullcontext()],
    "methods": [str.lower, dict.get, iter([0]).__next__],
}


@pytest.mark.parametrize("protocol", [2, 4])
@pytest.mark.parametrize("kind", HARMLESS)
def test_a_harmless_function_beside_the_weights_is_not_called_unsafe(kind, protocol):
    torch.save({"model": WEIGHTS, kind: HARMLESS[kind]}, "a.pt", pickle_protocol=protocol)
    torch.testing.assert_close(load("a.pt"), WEIGHTS, **EXACT)


@pytest.mark.parametrize(("owner", "member"), [("os", "system"), ("Tensor", "__getattribute__")])
def test_getattr_that_leads_to_code_is_called_unsafe(owner, member, tmp_path):
    write_torch(tmp_path / "a.pt", {"x": Construct(Global("builtins", "getattr"), (Global("torch", owner), member))})
    assert ckpt("verify a.pt") == 5


@pytest.mark.parametrize("zipped", [True, False])
def test_a_module_is_complete_even_if_its_cycle_is_entered_at_a_child(zipped):
    model = nn.Sequential(head := nn.Linear(2, 2), nn.Linear(2, 2), head)
    head.owners = [model]
    torch.save({"head": head, "model": model}, "a.pt", _use_new_zipfile_serialization=zipped)
    torch.testing.assert_close(load("a.pt"), dict(model.state_dict()), **EXACT)


def test_a_file_from_before_torch_1_6_is_read_unless_it_is_cut_short(tmp_path):
    base = torch.rand(3, 5)
    saved = {"turned": base.t(), "row": base[1], "half": base.half(), "mask": base > 0.5, "none": torch.ones(0)}
    torch.save(saved, path := tmp_path / "old.pth.tar", _use_new_zipfile_serialization=False)
    torch.testing.assert_close(load(path), saved, **EXACT)
    data = path.read_bytes()
    for length in range(len(data) - 1, 20, -13):
        path.write_bytes(data[:length])
        with pytest.raises(CorruptError):
            open_any(path)


def test_an_empty_storage_may_have_two_dtypes():
    empty = torch.empty(0)
    saved = {"floats": empty, "integers": empty.view(torch.int32), **WEIGHTS}
    torch.save(saved, "a.pt")
    torch.testing.assert_close(load("a.pt"), saved, **EXACT)


def first_format(path):
    with tarfile.open(path, "w") as archive:
        archive.addfile(tarfile.TarInfo("sys_info"))


OTHERS = {
    "TorchScript": lambda path: torch.jit._trace.trace(nn.Linear(1, 1), torch.ones(1)).save(str(path)),
    "plain pickle": lambda path: path.write_bytes(pickle.dumps(WEIGHTS)),
    "safetensors format": lambda path: save_file(WEIGHTS, path),
    "torch 0.1": first_format,
    "pickle of protocol 0": lambda path: path.write_bytes(pickle.dumps(WEIGHTS, 0)),
    "1.6": lambda path: torch.save(WEIGHTS, path, pickle_protocol=1, _use_new_zipfile_serialization=False),
    "NumPy": lambda path: path.write_bytes(b"\x93NUMPY\1\0" + bytes(120)),
    "exceeds Holdfast's limit": lambda path: torch.save({"w": torch.ones(1).expand(1 << 31, 1 << 31)}, path),
}


@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("kind", OTHERS)
def test_an_intact_file_of_another_kind_is_named(kind, tmp_path, capsys):
    OTHERS[kind](tmp_path / "a.pt")
    assert ckpt("verify a.pt") == 2
    [line] = capsys.readouterr().err.splitlines()
    assert kind in line
    assert "repair" not in line


def test_a_folder_names_its_readable_files_and_one_rank_is_exported_with_a_warning(tmp_path, capsys):
    (tmp_path / "run/mp_rank_00").mkdir(parents=True)
    (tmp_path / "run/tokens.bin").write_bytes(b"tokens")
    torch.save({"model": WEIGHTS}, "run/mp_rank_00/model_optim_rng.pt")
    assert ckpt("inspect run") == 2
    assert capsys.readouterr().err.endswith("checkpoints in it: mp_rank_00/model_optim_rng.pt\n")
    for size in (1, 2):
        torch.save({"model": WEIGHTS, "args": argparse.Namespace(tensor_model_parallel_size=size)}, f"tp{size}.pt")
    for source in ("run/mp_rank_00/model_optim_rng.pt", "tp2.pt", "tp1.pt"):
        assert ckpt(f"export {source} {source}.out --no-sync") == 0
        assert ("one rank's file" in capsys.readouterr().err) == (source != "tp1.pt")
        assert ckpt(f"merge tp1.pt {source} --out {source}.soup --to hf --no-sync") == 0
        assert ("one rank's file" in capsys.readouterr().err) == (source != "tp1.pt")


@pytest.mark.parametrize("style", ["one group", "two groups", "lightning"])
def test_parameter_names_override_what_the_reader_infers(style, tmp_path, capsys):
    model = nn.ParameterDict({name: torch.rand(2, 2) for name in "ab"})
    backwards = [model["b"], model["a"]]
    optimizer = torch.optim.Adam([{"params": [p]} for p in backwards] if style == "two groups" else backwards)
    (model["a"] + 2 * model["b"]).sum().backward()
    optimizer.step()
    state = optimizer.state_dict()
    lightning = {"pytorch-lightning_version": "2.0.0", "optimizer_states": [state]}
    torch.save({"state_dict": model.state_dict(), **(lightning if style == "lightning" else {"optim": state})}, "a.pt")
    (tmp_path / "names").write_text("b\na\n")
    assert ckpt("convert a.pt out --param-names names --no-sync") == 0
    assert "matched" not in capsys.readouterr().err
    expected = {name: optimizer.state[parameter]["exp_avg"] for name, parameter in model.items()}
    torch.testing.assert_close(load("out", state="exp_avg"), expected, **EXACT)
    torch.testing.assert_close(load("out"), dict(model.state_dict()), **EXACT)
    assert ckpt("convert out back.pt --to torch --no-sync") == 0
    back = torch.load("back.pt")
    back = back["optimizer_states"][0] if style == "lightning" else back["optim"]
    assert back["param_groups"] == state["param_groups"]
    torch.testing.assert_close(back["state"], state["state"], **EXACT)
