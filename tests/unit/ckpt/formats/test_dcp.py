"""Distributed checkpoints as torch and Megatron-core save them are never misinterpreted.

torch itself writes them here, in one process. Multi-rank jobs are in tests/interop.
"""

import argparse
import io
import math
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as torch_dcp
from torch import nn
from torch.distributed.checkpoint.planner import SavePlan
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

from holdfast.ckpt.cli.source import open_path
from holdfast.ckpt.formats import open_any, write_as
from holdfast.ckpt.formats.dcp.keys import state_of
from holdfast.ckpt.formats.dcp.megatron import block_of
from holdfast.ckpt.formats.dcp.read import StoredChunk
from holdfast.ckpt.tensors import load
from holdfast.ckpt.universal.errors import IncompleteError, UnsafeError
from holdfast.ckpt.universal.hyperparameters import Small, restored, spelt
from holdfast.ckpt.universal.mapping import Mapped, load_layout
from holdfast.ckpt.universal.model import Checkpoint, Span
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.tools.adopt import adopt
from holdfast.ckpt.universal.tools.plan import Wanted, estimate

pytestmark = [
    pytest.mark.filterwarnings("ignore:torch.distributed is disabled"),
    pytest.mark.filterwarnings("ignore:.*by their order only"),
]

Make = Callable[[nn.Module], torch.optim.Optimizer]


def stepped(net: nn.Module, make: Make, steps: int = 2) -> torch.optim.Optimizer:
    optimizer = make(net)
    for _ in range(steps):
        net(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return optimizer


def save(folder: Path, state: dict[str, Any], *, megatron: bool = False) -> Path:
    torch_dcp.save(state, checkpoint_id=folder, no_dist=True)
    if megatron:
        (folder / "metadata.json").write_text('{"sharded_backend": "torch_dist", "sharded_backend_version": 1}')
    return folder


def values(found: Checkpoint, state: str = "weight") -> dict[str, torch.Tensor]:
    return load(found.root, state=state)


# ---- hyper-parameters that are tensors ----------------------------------------------------------------------------

RATES: dict[str, Make] = {
    "rate": lambda net: torch.optim.AdamW(net.parameters(), lr=torch.tensor(1e-2), foreach=False),
    "rate-of-one": lambda net: torch.optim.Adam(net.parameters(), lr=torch.tensor([1e-2]), foreach=False),
    "double": lambda net: torch.optim.SGD(net.parameters(), lr=torch.tensor(1e-2, dtype=torch.float64), momentum=0.9),
    "betas": lambda net: torch.optim.Adam(
        net.parameters(),
        lr=torch.tensor(1e-2),
        betas=(torch.tensor(0.8), torch.tensor(0.95)),
        foreach=False,
        capturable=False,
    ),
    "groups": lambda net: torch.optim.AdamW(
        [{"params": [p], "lr": torch.tensor(rate)} for p, rate in zip(net.parameters(), (1e-2, 3e-3), strict=True)],
        foreach=False,
    ),
}


@pytest.mark.parametrize("flat", [False, True])
@pytest.mark.parametrize("name", RATES)
def test_a_tensor_hyper_parameter_is_shown_as_a_number_and_written_as_a_tensor(
    tmp_path: Path, name: str, flat: bool
) -> None:
    net = nn.Linear(4, 2)
    optimizer = stepped(net, RATES[name])
    options = StateDictOptions(flatten_optimizer_state_dict=flat)
    model, optim = get_state_dict(net, optimizer, options=options)
    found = open_any(save(tmp_path / "theirs", {"model": model, "optim": optim}))
    assert {key for key, state in found.states if state == "weight"} == {"weight", "bias"}
    rates = [group.hyper["lr"] for group in found.groups]
    assert rates == ([0.01, 0.003] if name == "groups" else [[0.01]] if name == "rate-of-one" else [0.01])
    if name == "betas":
        assert found.groups[0].hyper["betas"] == [0.8, 0.95]
    with Reader(found) as reader:
        write_as(f"fsdp2:dp=2,flat={str(flat).lower()}", reader, tmp_path / "ours")
        write_as("torch", reader, tmp_path / "ours.pt")
    with torch.no_grad():
        for tensor in (*net.parameters(), *(group["lr"] for group in optimizer.param_groups)):
            tensor.zero_()
    model, optim = get_state_dict(net, optimizer, options=options)
    state = {"model": model, "optim": optim}
    torch_dcp.load(state, checkpoint_id=tmp_path / "ours", no_dist=True)
    set_state_dict(net, optimizer, model_state_dict=state["model"], optim_state_dict=state["optim"], options=options)
    again = torch.load(tmp_path / "ours.pt", weights_only=True)["optimizer"]["param_groups"]
    for group, other, rate in zip(optimizer.param_groups, again, rates, strict=True):
        for lr in (group["lr"], other["lr"]):
            assert torch.equal(lr, torch.tensor(rate, dtype=lr.dtype))
    assert [group.hyper["lr"] for group in open_any(tmp_path / "ours.pt").groups] == rates


@pytest.mark.parametrize("dtype", ["float64", "float32", "float16", "bfloat16", "int64", "uint8", "bool", "complex64"])
@pytest.mark.parametrize("shape", [(), (1,), (2, 3), (0, 2)])
def test_a_tensor_is_restored_bit_for_bit_from_its_numbers(dtype: str, shape: tuple[int, ...]) -> None:
    kinds = {"float64": "F64", "float32": "F32", "float16": "F16", "bfloat16": "BF16", "int64": "I64", "uint8": "U8"}
    kind = {**kinds, "bool": "BOOL", "complex64": "C64"}[dtype]
    real = getattr(torch, dtype)
    tensor = (torch.randn(shape) * 1e-3).to(real) if real.is_floating_point else (torch.rand(shape) * 255).to(real)
    small = Small(kind, shape, tensor.reshape(-1).view(torch.uint8).numpy().tobytes() if tensor.numel() else b"")
    hyper = spelt(
        {"x": (1, {"y": small})}, lambda value: value if isinstance(value, Small) else None, lambda value: value
    )
    assert restored(hyper, lambda made: made) == {"x": (1, {"y": small})}


@pytest.mark.parametrize("target", ["deepspeed:zero1,dp=2", "deepspeed:zero3,dp=2", "deepspeed-universal"])
def test_a_rate_that_is_a_tensor_stays_one_in_deepspeeds_files(tmp_path: Path, target: str) -> None:
    net = nn.Linear(4, 2)
    model, optim = get_state_dict(net, stepped(net, RATES["rate"]))
    with Reader(open_any(save(tmp_path / "in", {"model": model, "optim": optim}))) as reader:
        write_as(target, reader, tmp_path / "out")
        assert open_any(tmp_path / "out").groups[0].hyper == reader.checkpoint.groups[0].hyper


# ---- several optimizers, and names that wrappers change -----------------------------------------------------------


def test_every_optimizer_of_a_job_is_understood_whatever_its_name(tmp_path: Path) -> None:
    net = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    state: dict[str, Any] = {"model": net.state_dict()}
    for at, name in enumerate(("muon", "adam")):
        optimizer = stepped(
            net, lambda net, at=at: torch.optim.SGD(net[at].named_parameters(), lr=0.1 + at, momentum=0.9)
        )
        own = optimizer.state_dict()
        names = [f"{at}.{name}" for name, _ in net[at].named_parameters()]
        moments = {name: own["state"][number] for number, name in enumerate(names)}
        state[name] = {"state": moments, "param_groups": [{**own["param_groups"][0], "params": names}]}
    found = open_any(save(tmp_path / "out", state))
    assert set(values(found)) == set(net.state_dict())
    assert [(group.hyper["lr"], group.params) for group in found.groups] == [
        (0.1, ("0.weight", "0.bias")),
        (1.1, ("1.weight", "1.bias")),
    ]
    moments = values(found, "momentum_buffer")
    assert torch.equal(moments["1.bias"], state["adam"]["state"]["1.bias"]["momentum_buffer"])


def test_a_top_level_model_is_distinguished_from_the_jobs_own_tensors(tmp_path: Path) -> None:
    """torchtitan's layout: parameters by name, next to the flattened optimizer, scheduler and counters."""
    net = nn.Sequential(nn.Linear(4, 2))
    options = StateDictOptions(flatten_optimizer_state_dict=True)
    model, optim = get_state_dict(net, stepped(net, RATES["rate"]), options=options)
    job = {"train_state": {"step": torch.tensor(2)}, "lr_scheduler": {"last_epoch": 2, "_last_lr": [torch.tensor(0.1)]}}
    found = open_any(save(tmp_path / "theirs", {**model, "optimizer": optim, **job}))
    assert set(values(found)) == set(found.steps) == {"0.weight", "0.bias"}
    with Reader(found) as reader:
        write_as("fsdp2:dp=1,model=,optim=optimizer,flat=true", reader, tmp_path / "ours")
    again: dict[str, Any] = {
        "train_state": {"step": torch.tensor(0)},
        "lr_scheduler": {"_last_lr": [torch.tensor(0.0)]},
    }
    torch_dcp.load(again, checkpoint_id=tmp_path / "ours", no_dist=True)
    assert again == {"train_state": {"step": 2}, "lr_scheduler": {"_last_lr": [torch.tensor(0.1)]}}


def test_a_top_level_optimizer_does_not_absorb_other_keys(tmp_path: Path) -> None:
    net = nn.Linear(4, 2)
    optimizer = stepped(net, lambda net: torch.optim.AdamW(net.parameters())).state_dict()
    optimizer["state"][7] = optimizer["state"].pop(0)
    found = open_any(save(tmp_path / "out", {"model": net.state_dict(), **optimizer}))
    assert set(values(found)) == {"weight", "bias"}
    assert "cannot be matched to parameters" in found.metadata["source"]["notes"][0]


def test_groups_stored_as_one_value_are_understood(tmp_path: Path) -> None:
    """torch before 2.4 did not flatten dictionaries that contain no tensors."""
    net = nn.Linear(4, 2)
    model, optim = get_state_dict(net, stepped(net, lambda net: torch.optim.AdamW(net.parameters())))
    whole = {"model": model, "optim": {"state": optim["state"], "param_groups": tuple(optim["param_groups"])}}
    found = open_any(save(tmp_path / "out", whole))
    assert [group.params for group in found.groups] == [("weight", "bias")]
    assert found.metadata["client"] == {}


def test_a_compiled_models_states_belong_to_its_parameters(tmp_path: Path) -> None:
    net = nn.Linear(4, 2)
    model, optim = get_state_dict(net, stepped(net, lambda net: torch.optim.AdamW(net.parameters())))
    compiled = {f"_orig_mod.{name}": tensor for name, tensor in model.items()}
    found = open_any(save(tmp_path / "out", {"model": compiled, "optim": optim}))
    assert {name for name, _ in found.states} == set(compiled) == set(found.groups[0].params) == set(found.steps)


def test_nested_states_belong_to_their_parameter(tmp_path: Path) -> None:
    factors = {"preconditioner": {"0": torch.randn(3, 3), "1": torch.randn(2, 2)}, "step": torch.tensor(4.0)}
    state = {"state": {"a.w": factors}, "param_groups": [{"params": ["a.w"], "lr": 0.1}]}
    found = open_any(save(tmp_path / "out", {"model": {"a.w": torch.randn(3, 2)}, "optim": state}))
    assert set(found.states) == {("a.w", "weight"), ("a.w", "preconditioner.0"), ("a.w", "preconditioner.1")}
    assert found.steps == {"a.w": 4}


@pytest.mark.parametrize(("named", "kept"), [(True, "exact"), (False, "remapped")])
def test_numbered_states_are_matched_by_recorded_names_or_by_a_reported_guess(
    tmp_path: Path, named: bool, kept: str
) -> None:
    net = nn.Sequential(nn.Linear(4, 4, bias=False), nn.Linear(4, 4, bias=False))
    parameters: Any = list(net.named_parameters())[::-1] if named else net.parameters()
    optimizer = stepped(net, lambda net: torch.optim.AdamW(parameters, lr=torch.tensor(0.1), foreach=False))
    found = open_any(save(tmp_path / "out", {"model": net.state_dict(), "optimizer": optimizer.state_dict()}))
    moments = values(found, "exp_avg")
    for name, parameter in net.named_parameters():
        assert torch.equal(moments[name], optimizer.state[parameter]["exp_avg"])
    assert found.completeness["optimizer"] == kept
    assert found.steps == {"0.weight": 2, "1.weight": 2}
    assert found.groups[0].params == (("1.weight", "0.weight") if named else ("0.weight", "1.weight"))
    assert found.groups[0].hyper["lr"] == 0.1


# ---- what is not understood ---------------------------------------------------------------------------------------


def test_an_unrecognized_optimizer_is_preserved_and_does_not_block_the_rest(tmp_path: Path) -> None:
    net = nn.Linear(4, 4, bias=False)
    odd = stepped(net, lambda net: torch.optim.AdamW(net.parameters())).state_dict()
    odd["state"][7] = odd["state"].pop(0)
    state = {"model": net.state_dict(), "optimizer": odd, "epoch": 3}
    found = open_any(save(tmp_path / "theirs", state))
    assert list(values(found)) == ["weight"]
    with Reader(found) as reader:
        write_as("fsdp2:dp=2", reader, tmp_path / "ours")
    again: dict[str, Any] = {"optimizer": {"state": {7: {"exp_avg": torch.zeros(4, 4)}}}, "epoch": 0}
    torch_dcp.load(again, checkpoint_id=tmp_path / "ours", no_dist=True)
    assert torch.equal(again["optimizer"]["state"][7]["exp_avg"], odd["state"][7]["exp_avg"])
    assert again["epoch"] == 3


# ---- 16-bit weights -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", ["fsdp2:dp=2", "dcp:dp=3,dim=1", "dcp:masters=false", "torch:masters=true"])
def test_weights_of_16_bits_keep_their_type_and_can_be_the_start_of_a_job(tmp_path: Path, target: str) -> None:
    tensors = {
        "w": torch.randn(4, 4, dtype=torch.bfloat16),
        "h": torch.randn(5, dtype=torch.float16),
        "ids": torch.arange(7),
        "packed": torch.arange(6, dtype=torch.uint8).view(2, 3),
        "scale": torch.randn((), dtype=torch.float64),
    }
    with Reader(open_any(save(tmp_path / "in", tensors))) as reader:
        write_as(target, reader, tmp_path / "out")
        if target.startswith("fsdp2"):
            cost = estimate(reader.checkpoint, tmp_path / "out", Wanted(kind="fsdp2"), jobs=1)
            assert cost.bytes_written == sum(tensor.nbytes for tensor in tensors.values())
            assert cost.losses == ()
    found = load(tmp_path / "out")
    for name, tensor in tensors.items():
        assert torch.equal(found[name], tensor), name
        assert found[name].dtype == tensor.dtype
    if not target.startswith("torch"):
        masters = {"w": torch.zeros(4, 4), "h": torch.zeros(5)}
        torch_dcp.load(masters, checkpoint_id=tmp_path / "out", no_dist=True)
        assert all(torch.equal(master, tensors[name].float()) for name, master in masters.items())


# ---- Megatron-core ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cuts", [(1, 1), (2, 1), (1, 3), (4, 3), (2, 3)])
def test_states_in_flat_blocks_get_the_shape_of_their_parameter(tmp_path: Path, cuts: tuple[int, int]) -> None:
    weight, moment = torch.randn(4, 3), torch.randn(4, 3)
    rows, columns = 4 // cuts[0], 3 // cuts[1]

    def flat(tensor: torch.Tensor) -> torch.Tensor:
        return tensor.view(cuts[0], rows, cuts[1], columns).transpose(1, 2).reshape(*cuts, rows * columns)

    state = {"optimizer.state.fp32_param.w": flat(weight.double()), "optimizer.state.exp_avg.w": flat(moment)}
    found = open_any(save(tmp_path / "out", {"w": weight.bfloat16(), **state}, megatron=True))
    assert {tensor.shape for tensor in found.states.values()} == {(4, 3)}
    assert torch.equal(values(found, "exp_avg")["w"], moment)
    assert torch.equal(values(found, "fp32")["w"], weight.double())


def test_flat_blocks_without_their_weight_get_the_shape_that_megatron_wrote_beside_them(tmp_path: Path) -> None:
    master = torch.randn(4, 3)
    save(tmp_path, {"v": torch.ones(1), "optimizer.state.fp32_param.w": master.view(2, 1, 6)}, megatron=True)
    path = tmp_path / ".metadata"
    metadata = pickle.loads(path.read_bytes())
    whole = {"nd_reformulated_orig_global_shape": torch.Size([4, 3])}
    metadata.mcore_data = {"optimizer.state.fp32_param.w": whole}
    path.write_bytes(pickle.dumps(metadata))
    assert torch.equal(load(tmp_path)["w"], master)


def test_chunks_of_flat_blocks_are_mapped_to_the_right_elements() -> None:
    shape, cuts = (6, 4, 10), (2, 1, 5)
    block = block_of(shape, (*cuts, 3 * 4 * 2))
    assert block == (3, 4, 2)
    whole = np.arange(math.prod(shape), dtype=np.int32).reshape(shape)
    made = np.full(shape, -1, np.int32)
    for place in np.ndindex(cuts):
        corner = tuple(slice(at * n, (at + 1) * n) for at, n in zip(place, block, strict=True))
        run = whole[corner].reshape(-1)
        for low, high in ((0, 5), (5, 6), (6, 23), (23, 24)):  # as data-parallel ranks shard them
            offsets, sizes = (*place, low), (1, 1, 1, high - low)
            chunk = StoredChunk("s", state_of("w", "exp_avg"), "I32", shape, Span("f", 0, 0), offsets, sizes, block)
            for slab in chunk.slabs(8, (high - low, high - low, high - low, 1)):
                at = (slab.span.offset - 8) // 4
                assert slab.box is not None
                box = tuple(slice(*pair) for pair in slab.box)
                assert (made[box] == -1).all()
                made[box] = run[low:high][at : at + slab.elements].reshape(slab.shape)
    assert (made == whole).all()


def test_a_state_of_a_different_shape_is_not_assigned_to_the_parameter(tmp_path: Path) -> None:
    state = {"w": torch.randn(4, 3), "optimizer.state.exp_avg.w": torch.randn(5, 3)}
    found = open_any(save(tmp_path / "out", state, megatron=True))
    assert {key for key in found.states if key[0] == "w"} == {("w", "weight")}
    assert "shape [5, 3]" in found.metadata["source"]["notes"][0]


def test_a_megatron_run_folder_resolves_to_its_newest_checkpoint(tmp_path: Path) -> None:
    for step in (1, 20):
        save(tmp_path / f"iter_{step:07d}", {"w": torch.full((2,), float(step))}, megatron=True)
    pointer = tmp_path / "latest_checkpointed_iteration.txt"
    pointer.write_text("20")
    assert load(tmp_path)["w"].tolist() == [20, 20]
    adopted = adopt(open_any(tmp_path), digests=True)
    assert open_path(tmp_path).home == adopted.home == tmp_path / "iter_0000020.holdfast"
    (tmp_path / "iter_0000001").rename(tmp_path / "release")
    pointer.write_text("release\n")
    assert load(tmp_path)["w"].tolist() == [1, 1]
    for text, says in (("7", "iter_0000007"), ("../etc", "does not contain an iteration")):
        pointer.write_text(text)
        with pytest.raises(IncompleteError, match=says):
            open_any(tmp_path)


@pytest.mark.parametrize("old", [True, False])
@pytest.mark.parametrize(
    "optimizer",
    [
        {"param_groups": [{"lr": 0.1, "wd_mult": 1.0, "step": 7}, {"lr": 0.1, "wd_mult": 0.0, "step": 7}]},
        {"param_groups": [{"lr": 0.1, "wd_mult": 1.0}], "state": {"common_step": torch.tensor(7.0)}},
    ],
    ids=["in its groups", "beside its states"],
)
def test_megatrons_optimizer_step_is_read(tmp_path: Path, old: bool, optimizer: dict[str, Any]) -> None:
    common = {"args": argparse.Namespace(hidden_size=4), "iteration": 7, "optimizer": {"optimizer": optimizer}}
    state = {"w": torch.ones(2, 2), "b": torch.ones(2), "optimizer.state.exp_avg.w": torch.ones(2, 2)}
    folder = save(tmp_path / "out", state if old else {**state, "common_state/shard_0_1": (common,)}, megatron=True)
    if old:
        torch.save(common, folder / "common.pt")
    found = open_any(folder)
    assert found.steps == {"w": 7}
    kept = (
        found.metadata["client"]["common.pt"]
        if old
        else found.metadata["client"]["common_state/shard_0_1"]["$tuple"][0]
    )
    assert kept["iteration"] == 7


class Plan(SavePlan):
    """A class from a framework that need not be installed."""


def test_extra_framework_objects_are_skipped_and_never_executed(tmp_path: Path) -> None:
    box = io.BytesIO()
    torch.save({"scale": torch.ones(3)}, box)
    extra = "decoder.layers.self_attention.linear_qkv._extra_state/shard_0_2"
    save(tmp_path, {"w": torch.ones(2), extra: box, "decoder.none/shard_0_1": None}, megatron=True)
    path = tmp_path / ".metadata"
    metadata = pickle.loads(path.read_bytes())
    metadata.all_local_plans = [SavePlan([]), Plan([])]
    path.write_bytes(pickle.dumps(metadata))
    found = open_any(tmp_path)
    assert list(values(found)) == ["w"]
    assert found.metadata["client"][extra] == {"$bytes": box.getvalue().hex()}
    path.write_bytes(b"cos\nsystem\n(S'id'\ntR.")
    with pytest.raises(UnsafeError, match=r"os\.system"):
        open_any(tmp_path)


def test_stacked_layers_come_apart_and_back_by_shipped_mappings(tmp_path: Path) -> None:
    hidden, heads = 4, 2
    shapes = {
        "self_attention.linear_qkv.weight": (4 * heads, hidden),
        "self_attention.linear_qkv.layer_norm_weight": (hidden,),
        "self_attention.linear_proj.weight": (hidden, hidden),
        "mlp.linear_fc1.weight": (12, hidden),
        "mlp.linear_fc1.layer_norm_weight": (hidden,),
        "mlp.linear_fc2.weight": (hidden, 6),
    }
    state = {f"decoder.layers.{name}": torch.randn(3, *shape) for name, shape in shapes.items()}
    state |= {f"optimizer.state.exp_avg.{name}": torch.randn_like(tensor) for name, tensor in list(state.items())}
    state |= {
        "embedding.word_embeddings.weight": torch.randn(5, hidden),
        "decoder.final_layernorm.weight": torch.ones(4),
    }
    given = {"heads": heads, "kv_heads": 1, "hidden": hidden}
    with Reader(open_any(save(tmp_path / "theirs", state, megatron=True))) as stacked:
        llama = Mapped(stacked, load_layout("llama-megatron"), given, reverse=True)
        for key, of in (("", "weight"), ("optimizer.state.exp_avg.", "exp_avg")):
            found = np.frombuffer(llama.read("model.layers.2.mlp.up_proj.weight", of), np.float32)
            assert found.tolist() == state[f"{key}decoder.layers.mlp.linear_fc1.weight"][2, 6:].flatten().tolist()
        numbered = Mapped(llama, load_layout("llama-megatron"), given)
        assert "decoder.layers.1.mlp.linear_fc2.weight" in {name for name, _ in numbered.checkpoint.states}
        again = Mapped(numbered, load_layout("megatron-stacked"), {})
        assert set(again.checkpoint.states) == set(stacked.checkpoint.states)
        for key in stacked.checkpoint.states:
            assert bytes(again.read(*key)) == bytes(stacked.read(*key))
