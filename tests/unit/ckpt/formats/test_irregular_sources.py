"""Irregular files that Holdfast did not write are read correctly or refused with an accurate one-line error.

Each case could easily be misread silently, or block access to the other tensors in its file.
"""

import datetime
import json
import random
import warnings
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file, save_model
from torch import nn

from holdfast.ckpt.cli import main
from holdfast.ckpt.formats import open_any
from holdfast.ckpt.tensors import load
from holdfast.ckpt.universal.errors import CheckpointError, UsageError

Capture = pytest.CaptureFixture[str]


def run(*argv: object) -> int:
    return main([str(word) for word in argv])


def again(path: Path, *more: str) -> Any:
    """Convert a torch.save file to the same format and return what torch loads from the result."""
    out = path.with_name("again.pt")
    assert run("convert", path, out, "--to", "torch", *more) == 0
    return torch.load(out, weights_only=True)


def square(chance: int = 0) -> nn.Sequential:
    torch.manual_seed(chance)
    return nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))


def stepped(optimizer: torch.optim.Optimizer, net: nn.Module, width: int = 4) -> torch.optim.Optimizer:
    net(torch.randn(8, width)).square().mean().backward()
    optimizer.step()
    return optimizer


# ---- matching states to parameters ------------------------------------------------------------------------------


@pytest.mark.parametrize("prefix", ["", "module.", "_orig_mod."])
def test_states_go_to_the_parameters_that_the_file_names(tmp_path: Path, prefix: str) -> None:
    net = square()
    optimizer = stepped(torch.optim.AdamW([*net.named_parameters()][::-1]), net)
    model = {prefix + name: tensor for name, tensor in net.state_dict().items()}
    torch.save({"model": model, "optimizer": optimizer.state_dict()}, tmp_path / "a.pt")
    found = load(tmp_path / "a.pt", state="exp_avg")
    for name, parameter in net.named_parameters():
        assert torch.equal(found[prefix + name], optimizer.state[parameter]["exp_avg"])
    assert open_any(tmp_path / "a.pt").completeness["optimizer"] == "exact"


def test_a_guess_by_order_is_reported_wherever_states_are_read(capsys: Capture, tmp_path: Path) -> None:
    net = square()
    optimizer = stepped(torch.optim.AdamW([*net.parameters()][::-1]), net)
    torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, tmp_path / "a.pt")
    with pytest.warns(UserWarning, match="by their order only"):
        load(tmp_path / "a.pt", state="exp_avg")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        load(tmp_path / "a.pt")  # weights have names
    assert run("inspect", tmp_path / "a.pt") == 0
    assert "optimizer remapped" in capsys.readouterr().out
    assert run("convert", tmp_path / "a.pt", tmp_path / "ours") == 0
    assert "by their order only" in capsys.readouterr().err


@pytest.mark.parametrize("by_way_of", ["holdfast", "torch"])
def test_a_guess_by_order_is_not_written_under_names(tmp_path: Path, by_way_of: str) -> None:
    net = square()
    optimizer = stepped(torch.optim.AdamW([*net.parameters()][::-1]), net)
    torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, tmp_path / "a.pt")
    assert run("convert", tmp_path / "a.pt", tmp_path / "between", "--to", by_way_of) == 0
    convert = ("convert", tmp_path / "between", tmp_path / "out", "--allow-lossy", "--to")
    for target in ("fsdp2:dp=2", "deepspeed:zero1,dp=2"):
        assert run(*convert, target) == 7
        assert run(*convert, target, "--param-names", "model-order", "--dry-run") == 0
    (tmp_path / "names").write_text("1.weight 0.weight")
    assert run(*convert, "fsdp2:dp=2", "--param-names", tmp_path / "names") == 0
    assert torch.equal(load(tmp_path / "out", state="exp_avg")["0.weight"], optimizer.state[net[0].weight]["exp_avg"])


@pytest.mark.parametrize("turned", [False, True])
def test_unique_shapes_identify_states_in_any_order_and_in_several_groups(tmp_path: Path, turned: bool) -> None:
    net = nn.Linear(3, 2)
    groups = [{"params": [net.weight], "weight_decay": 0.1}, {"params": [net.bias], "weight_decay": 0.0}]
    optimizer = stepped(torch.optim.AdamW(groups[::-1] if turned else groups), net, 3)
    torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, tmp_path / "a.pt")
    checkpoint = open_any(tmp_path / "a.pt")
    assert checkpoint.completeness["optimizer"] == "exact"
    decay = {name: group.hyper["weight_decay"] for group in checkpoint.groups for name in group.params}
    assert decay == {"weight": 0.1, "bias": 0.0}
    assert torch.equal(load(tmp_path / "a.pt", state="exp_avg")["weight"], optimizer.state[net.weight]["exp_avg"])


def test_flat_states_and_states_of_frozen_models_are_not_assigned(tmp_path: Path) -> None:
    flat = {
        "state": {0: {"exp_avg": torch.ones(12)}},
        "param_groups": [{"lr": 0.1, "params": [0], "param_names": ["w"]}],
    }
    net = square()
    head = stepped(torch.optim.AdamW(net[1].parameters()), net).state_dict()  # which of two equal shapes is trained?
    for model, optimizer in (({"w": torch.ones(4, 3)}, flat), (net.state_dict(), head)):
        torch.save({"model": model, "optimizer": optimizer}, tmp_path / "a.pt")
        checkpoint = open_any(tmp_path / "a.pt")
        assert checkpoint.completeness["optimizer"] == "absent"
        assert "cannot be matched to parameters" in checkpoint.metadata["source"]["notes"][0]
        kept = again(tmp_path / "a.pt")["optimizer"]
        assert torch.equal(kept["state"][0]["exp_avg"], optimizer["state"][0]["exp_avg"])
        (tmp_path / "again.pt").unlink()


# ---- other values in a file -------------------------------------------------------------------------------------


def test_several_networks_form_one_model_named_by_their_paths(tmp_path: Path) -> None:
    nets = {"g": nn.Linear(3, 2), "d": nn.Linear(2, 1)}
    torch.save({**{name: net.state_dict() for name, net in nets.items()}, "epoch": 3}, tmp_path / "gan.pt")
    found = load(tmp_path / "gan.pt")
    assert found.keys() == {"g.weight", "g.bias", "d.weight", "d.bias"}
    assert torch.equal(found["d.weight"], nets["d"].weight)
    assert open_any(tmp_path / "gan.pt").metadata["client"] == {"epoch": 3}


def test_a_whole_pickled_module_is_read_as_its_state_dict(tmp_path: Path) -> None:
    net = nn.Sequential(nn.Linear(3, 2, bias=False), nn.BatchNorm1d(2))
    for value in (net, {"model": net, "epoch": 3}):
        torch.save(value, tmp_path / "a.pt")
        found, expected = load(tmp_path / "a.pt"), net.state_dict()
        assert found.keys() == expected.keys()
        assert all(torch.equal(found[name], expected[name]) for name in expected)


def test_torch_files_keep_all_that_they_had_and_their_keys(tmp_path: Path) -> None:
    net = nn.Linear(3, 2)
    groups = [{"params": [net.weight], "weight_decay": 0.1}, {"params": [net.bias], "weight_decay": 0.0}]
    optimizer = stepped(torch.optim.NAdam(groups), net, 3)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, milestones=[3, 5])
    beside = {"iter_num": 7, "config": {"n_layer": 1}, "rng": random.getstate(), "ema": {"w": torch.ones(2)}, 5: "five"}
    job = {"state_dict": {**net.state_dict(), "_extra_state": {"amax": [1.5]}}, "optim": optimizer.state_dict()}
    torch.save({**job, "lr_scheduler": scheduler.state_dict(), **beside}, tmp_path / "a.pt")
    found = again(tmp_path / "a.pt")
    assert found.keys() == {*job, "lr_scheduler", *beside, "param_names"}
    assert found["state_dict"]["_extra_state"] == {"amax": [1.5]}
    assert {name: found[name] for name in ("iter_num", "config", "rng", 5)} == {
        name: beside[name] for name in ("iter_num", "config", "rng", 5)
    }
    assert torch.equal(found["ema"]["w"], torch.ones(2))
    assert found["lr_scheduler"]["milestones"] == Counter([3, 5])
    random.setstate(found["rng"])
    optimizer.load_state_dict(found["optim"])
    assert optimizer.state[net.weight]["mu_product"] == job["optim"]["state"][0]["mu_product"]


class Settings:
    """A user-defined class."""

    def __init__(self) -> None:
        self.depth = 3


def test_objects_next_to_the_tensors_are_listed_and_block_nothing(capsys: Capture, tmp_path: Path) -> None:
    when = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)
    values = {"when": when, "where": tmp_path, "args": Settings(), "seen": {3, 4}, "took": datetime.timedelta(1)}
    torch.save({"model": {"w": torch.ones(2)}, **values}, tmp_path / "date.pt")
    assert torch.equal(load(tmp_path / "date.pt")["w"], torch.ones(2))
    where = open_any(tmp_path / "date.pt").metadata["client"]["where"]
    assert where == {"$value": str(tmp_path), "$pickled_as": "pathlib.PosixPath"}
    assert run("export", tmp_path / "date.pt", tmp_path / "hf") == 0
    assert "left out: values of the job are left out: when, where, args, seen, took" in capsys.readouterr().out
    assert run("convert", tmp_path / "date.pt", tmp_path / "b.pt", "--to", "torch") == 7
    said = capsys.readouterr().err
    assert all(name in said for name in ("when (datetime.datetime)", "args (", "took (datetime.timedelta)"))
    with torch.serialization.safe_globals([type(tmp_path)]):
        found = again(tmp_path / "date.pt", "--allow-lossy")
    assert (found["args"]["state"], found["where"], found["seen"]) == ({"depth": 3}, tmp_path, {3, 4})


@pytest.mark.parametrize(
    "odd",
    [
        torch.tensor([1 + 2j, 3 - 1j]).conj(),
        torch.tensor([1 + 2j, 3 - 1j]).conj().imag,  # a real tensor, marked as negated
        torch.eye(3).to_sparse(),
        torch.quantize_per_tensor(torch.ones(3), 0.1, 0, torch.qint8),
        torch.ones(2, dtype=torch.complex128),
    ],
    ids=["conjugated", "negated", "sparse", "quantized", "complex128"],
)
def test_an_unsupported_tensor_is_reported_and_blocks_no_other(
    capsys: Capture, tmp_path: Path, odd: torch.Tensor
) -> None:
    torch.save({"x": odd, "w": torch.ones(2)}, tmp_path / "a.pt")
    with pytest.warns(UserWarning, match="of an unsupported kind"):
        assert load(tmp_path / "a.pt").keys() == {"w"}
    with pytest.raises(CheckpointError, match=r"no such tensor.*of an unsupported kind"):
        load(tmp_path / "a.pt", names=["x"])
    for verb in ("convert", "export"):
        capsys.readouterr()
        assert run(verb, tmp_path / "a.pt", tmp_path / "out") == 7
        assert "of an unsupported kind" in (said := capsys.readouterr().err)
        assert ": x" in said


def test_tied_weights_load_under_each_of_their_names(tmp_path: Path) -> None:
    net = nn.Sequential(nn.Embedding(5, 3), nn.Linear(3, 5, bias=False))
    net[1].weight = net[0].weight
    torch.save({"model": net.state_dict()}, tmp_path / "tied.pt")
    found = load(tmp_path / "tied.pt")
    net.load_state_dict(found)
    assert found["1.weight"] is found["0.weight"]
    assert torch.equal(load(tmp_path / "tied.pt", names=["1.weight"])["1.weight"], net[0].weight)
    given = {name: torch.zeros(5, 3) for name in ("0.weight", "1.weight")}
    load(tmp_path / "tied.pt", into=given)
    assert all(torch.equal(tensor, net[0].weight) for tensor in given.values())
    assert run("export", tmp_path / "tied.pt", tmp_path / "hf") == 0
    net.load_state_dict(load(tmp_path / "hf"))
    save_model(net, str(tmp_path / "theirs.safetensors"))
    net.load_state_dict(load(tmp_path / "theirs.safetensors"))


# ---- Hugging Face folders ---------------------------------------------------------------------------------------


def folder(path: Path, files: dict[str, dict[str, torch.Tensor]], index: dict[str, str] | None = None) -> Path:
    path.mkdir()
    for name, tensors in files.items():
        save_file(tensors, path / f"{name}.safetensors", metadata={"format": "pt"})
    if index is not None:
        text = json.dumps({"metadata": {}, "weight_map": {name: f"{file}.safetensors" for name, file in index.items()}})
        (path / "model.safetensors.index.json").write_text(text)
    return path


def test_a_tensor_that_the_index_omits_is_still_read(tmp_path: Path) -> None:
    one, two = "model-00001-of-00002", "model-00002-of-00002"
    files = {one: {"a": torch.ones(2), "b": torch.ones(3)}, two: {"a": torch.zeros(2), "c": torch.ones(4)}}
    source = folder(tmp_path / "hf", files, {"a": one, "c": two})
    assert run("export", source, tmp_path / "out") == 0
    found = load_file(tmp_path / "out" / "model.safetensors")
    assert found.keys() == {"a", "b", "c"}
    assert torch.equal(found["a"], torch.ones(2)), "the index decides between two copies"


def test_files_beside_the_model_are_named_and_not_mixed_in(capsys: Capture, tmp_path: Path) -> None:
    half = {"w": torch.ones(2, dtype=torch.float16)}
    two = folder(tmp_path / "two", {"model": {"w": torch.ones(2)}, "model.fp16": half})
    assert load(two)["w"].dtype == torch.float32
    assert run("verify", two) == 0
    assert "model.fp16.safetensors" in capsys.readouterr().err
    parts = folder(tmp_path / "parts", {"text": {"w": torch.ones(2)}, "vision": {"w": torch.ones(2)}})
    with pytest.raises(UsageError, match="several files contain the same tensor"):
        load(parts)


def test_user_metadata_in_a_header_is_preserved(tmp_path: Path) -> None:
    save_file({"w": torch.ones(2)}, tmp_path / "a.safetensors", metadata={"format": "pt", "trigger": "a photo of"})
    assert run("convert", tmp_path / "a.safetensors", tmp_path / "ours") == 0
    assert run("convert", tmp_path / "ours", tmp_path / "hf", "--to", "hf") == 0
    assert open_any(tmp_path / "hf").metadata["client"] == {"trigger": "a photo of"}


def test_two_files_of_one_folder_are_two_checkpoints(capsys: Capture, tmp_path: Path) -> None:
    for i in range(2):
        save_file({"w": torch.full((2,), float(i))}, tmp_path / f"soup{i}.safetensors")
    first, second = (tmp_path / f"soup{i}.safetensors" for i in range(2))
    assert run("merge", first, second, "--out", tmp_path / "soup", "--to", "hf") == 0
    assert "twice" not in capsys.readouterr().err
    assert torch.equal(load(tmp_path / "soup")["w"], torch.full((2,), 0.5))
    assert run("merge", first, first, "--out", tmp_path / "same") == 0
    assert "twice" in capsys.readouterr().err


# ---- DeepSpeed --------------------------------------------------------------------------------------------------


def test_values_saved_only_by_other_deepspeed_ranks_are_a_reported_loss(capsys: Capture, tmp_path: Path) -> None:
    net = nn.Linear(3, 2)
    optimizer = stepped(torch.optim.AdamW(net.named_parameters()), net, 3)
    for seed in range(2):
        job = {"model": net.state_dict(), "optimizer": optimizer.state_dict(), "seed": seed, "data_sampler": {"at": 7}}
        torch.save(job, tmp_path / f"{seed}.pt")
        assert run("convert", tmp_path / f"{seed}.pt", tmp_path / f"ds{seed}", "--to", "deepspeed:zero3,dp=2") == 0
    assert open_any(tmp_path / "ds0").metadata["client"] == {"seed": 0, "data_sampler": {"at": 7}}
    (other,) = (tmp_path / "ds1").rglob("*rank_1_*model_states.pt")
    (tmp_path / "ds0" / other.relative_to(tmp_path / "ds1")).write_bytes(other.read_bytes())
    capsys.readouterr()
    assert run("convert", tmp_path / "ds0", tmp_path / "ours") == 7
    assert "values that differ between ranks: seed" in capsys.readouterr().err
    assert run("convert", tmp_path / "ds0", tmp_path / "ours", "--allow-lossy") == 0
    assert run("convert", tmp_path / "ours", tmp_path / "again") == 0, "the loss was already accepted"


def test_a_models_tokenizer_is_not_silently_dropped(capsys: Capture, tmp_path: Path) -> None:
    (tmp_path / "model").mkdir()
    save_file({"w": torch.ones(2)}, tmp_path / "model" / "model.safetensors")
    (tmp_path / "model" / "tokenizer.json").touch()
    assert run("convert", tmp_path / "model", tmp_path / "ours") == 0
    assert "tokenizer.json" in "".join(capsys.readouterr())
