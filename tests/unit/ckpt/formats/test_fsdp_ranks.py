"""Per-rank files that torch has written are joined, and FSDP2 loads those written for another world size."""

import json
import math
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch import nn
from torch.distributed._shard import sharded_tensor
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.testing._internal.distributed.fake_pg import FakeStore

from holdfast.ckpt.cli import main
from holdfast.ckpt.tensors import load


@contextmanager
def as_rank(rank, world):
    """Sharding needs no communication, so one process takes each rank's place in turn."""
    dist.init_process_group("fake", rank=rank, world_size=world, store=FakeStore())
    try:
        yield
    finally:
        dist.destroy_process_group()
        # The cached results of operators contain this rank's mesh, which equals the next one's.
        DTensor._op_dispatcher.sharding_propagator.propagate_op_sharding.cache.cache_clear()
        getattr(torch._C, "_clear_DTensor_sharding_propagator_cache", lambda: None)()


def build(axes=None, seed=0, *, frozen=False):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 7), nn.Linear(7, 1))
    model[1].bias.requires_grad_(not frozen)
    if axes:
        mesh = dist.init_device_mesh("cpu", tuple(axes.values()), mesh_dim_names=tuple(axes))
        if "tp" in axes:
            parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()}, src_data_rank=None)
        fully_shard(model, mesh=mesh["fsdp"] if "tp" in axes else mesh)
    return model, torch.optim.AdamW(model.parameters())


def update(model, optimizer):
    for parameter in model.parameters():
        parameter.grad = parameter.detach() * 3 if parameter.requires_grad else None
    optimizer.step()
    return model, optimizer


def save(folder, axes, **options):
    (folder / "huggingface").mkdir(parents=True)
    (folder / "huggingface/config.json").write_text('{"model_type": "mine"}')
    (folder / "huggingface/tokenizer.json").write_text("{}")
    world = math.prod(axes.values())
    for rank in range(world):
        with as_rank(rank, world):
            model, optimizer = update(*build(axes, **options))
            extra = {"lr_scheduler": {"last_epoch": 1}, "rng": {"cpu": torch.tensor([rank])}, "rank": rank}
            for kind, value in {
                "model": model.state_dict(),
                "optim": optimizer.state_dict(),
                "extra_state": extra,
            }.items():
                torch.save(value, folder / f"{kind}_world_size_{world}_rank_{rank}.pt")
    return str(folder)


@pytest.mark.parametrize("axes", [{"fsdp": 3}, {"ddp": 2, "fsdp": 2}, {"fsdp": 2, "tp": 2}], ids=str)
def test_the_shards_are_joined_into_the_unsharded_state(axes, tmp_path):
    source = save(tmp_path / "actor", axes)
    model, optimizer = update(*build())
    assert main(["export", source, str(tmp_path / "out")]) == 0
    torch.testing.assert_close(load_file(tmp_path / "out/model.safetensors"), dict(model.state_dict()), rtol=0, atol=0)
    expected = {name: optimizer.state[p]["exp_avg"] for name, p in model.named_parameters()}
    torch.testing.assert_close(load(source, state="exp_avg"), expected, rtol=0, atol=0)
    assert json.loads((tmp_path / "out/config.json").read_text())["model_type"] == "mine"
    assert (tmp_path / "out/tokenizer.json").exists()


@pytest.mark.parametrize(("world", "frozen"), [(3, False), (1, True)])
def test_fsdp2_continues_from_the_files_for_another_world_size(world, frozen, tmp_path):
    source = save(tmp_path / "actor", {"fsdp": 2}, frozen=frozen)
    assert main(["reshard", source, str(tmp_path / "out"), "--to", f"fsdp-ranks:dp={world}"]) == 0
    assert main(["diff", source, str(tmp_path / "out"), "--common", "--tensors-only"]) == 0
    assert (tmp_path / "out/huggingface/tokenizer.json").exists()
    for rank in range(world):
        with as_rank(rank, world):
            paths = (
                tmp_path / f"out/{kind}_world_size_{world}_rank_{rank}.pt" for kind in ("model", "optim", "extra_state")
            )
            weights, state, extra = (torch.load(path, weights_only=False) for path in paths)
            model, optimizer = build({"fsdp": world}, seed=1, frozen=frozen)
            assert weights["0.weight"].device_mesh == model[0].weight.device_mesh
            model.load_state_dict(weights)
            optimizer.load_state_dict(state)
            update(model, optimizer)
            unbroken, _ = update(*update(*build({"fsdp": world}, frozen=frozen)))
            for ours, theirs in zip(model.parameters(), unbroken.parameters(), strict=True):
                assert torch.equal(ours.to_local(), theirs.to_local())
            assert (extra["lr_scheduler"], extra["rank"]) == ({"last_epoch": 1}, rank)


@pytest.mark.filterwarnings("ignore:Please use DTensor")
def test_the_weights_of_fsdp1_are_exported_and_its_flat_optimizer_is_a_loss(tmp_path, capsys):
    whole = torch.arange(8.0).view(4, 2)
    (folder := tmp_path / "actor").mkdir()
    places = [sharded_tensor.ShardMetadata([2 * rank, 0], [2, 2], f"rank:{rank}/cpu") for rank in range(2)]
    for rank in range(2):
        with as_rank(rank, 2):
            shards = [sharded_tensor.Shard(whole.chunk(2)[rank].clone(), places[rank])]
            facts = sharded_tensor.ShardedTensorMetadata(places, whole.shape)
            tensor = sharded_tensor.ShardedTensor._init_from_local_shards_and_global_metadata(shards, facts)
            torch.save({"w": tensor}, folder / f"model_world_size_2_rank_{rank}.pt")
        flat = {"state": {0: {"exp_avg": torch.ones(4)}}, "param_groups": [{"params": [0]}]}
        torch.save(flat, folder / f"optim_world_size_2_rank_{rank}.pt")
    assert main(["export", str(folder), str(tmp_path / "out")]) == 0
    assert torch.equal(load_file(tmp_path / "out/model.safetensors")["w"], whole)
    assert main(["convert", str(folder), str(tmp_path / "all")]) == 7
    assert "FSDP1" in capsys.readouterr().err


def test_missing_repeated_and_partial_shards_are_refused(tmp_path, capsys):
    source = save(tmp_path / "actor", {"fsdp": 2})
    files = sorted((tmp_path / "actor").glob("model_*"))
    assert main(["export", str(files[0]), str(tmp_path / "out")]) == 2
    files[1].write_bytes(files[0].read_bytes())
    assert main(["inspect", source]) == 3
    files[1].unlink()
    assert main(["inspect", source]) == 3
    for rank, file in enumerate(files):
        with as_rank(rank, 2):
            torch.save({"w": DTensor.from_local(torch.ones(2), dist.init_device_mesh("cpu", (2,)), [Partial()])}, file)
    assert main(["inspect", source]) == 4
    errors = capsys.readouterr().err
    assert all(text in errors for text in ("pass a folder", "do not cover", files[1].name, "Partial"))
