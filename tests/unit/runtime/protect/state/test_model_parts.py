"""Ranks that hold different parts of a model get their own state back, and are never taken for replicas."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

from holdfast.ckpt.cli.app import main
from holdfast.ckpt.tensors import load
from holdfast.launcher.coordinator.state.join_checks import mismatch
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.rank import Join
from holdfast.runtime.protect.restart.pipelining import hide_shape_inference
from holdfast.runtime.protect.state.script_state import ScriptState
from holdfast.runtime.protect.state.uneven_objects import with_uneven

from support.keeping import Keeper, save
from support.protected import Host

CPU = torch.device("cpu")
WRAPPERS = {
    "plain": lambda model, mesh: model,
    "DDP": lambda model, mesh: DistributedDataParallel(model, process_group=mesh.get_group(), init_sync=False),
    "FSDP2": lambda model, mesh: fully_shard(model, mesh=mesh),
    "FSDP1": lambda model, mesh: FullyShardedDataParallel(model, mesh.get_group(), device_id=CPU),
}


@contextmanager
def rank_of(
    wrapper: str, rank: int, seed: int, *, ranks: int = 4, stages: int = 2, width: int = 3
) -> Iterator[ScriptState]:
    """A rank with tied weights after step 1. Consecutive ranks form a stage."""
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=ranks)
    try:
        axis = f"dp{rank}"  # torch caches meshes that compare equal, together with their rank.
        mesh = init_device_mesh("cpu", (stages, ranks // stages), mesh_dim_names=("pp", axis))[axis]
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(2, width), nn.Linear(2, width))
        model[1].weight = model[0].weight
        model = WRAPPERS[wrapper](model, mesh)
        optimizer = torch.optim.AdamW(model.parameters())
        for one in model.parameters():
            optimizer.state[one] = {"step": torch.tensor(1.0 + seed), "exp_avg": 2 * one.detach()}
        state = ScriptState({"model": model, "optimizer": optimizer}, rank=rank, world_size=ranks, device=CPU)
        state.step = 1
        yield state
    finally:
        dist.destroy_process_group()


def values(state: ScriptState) -> dict[tuple[str, str], object]:
    return {(one.name, one.state): one.tensor.tolist() for one in state.entries()}


def join_of(state: ScriptState, rank: int) -> Join:
    return Join(rank, 0, state.peers(), {}, plan=f"{state.common_digest}/{state.plan_digest.hex()}")


@pytest.mark.parametrize(("wrapper", "widths"), [*((one, (3, 3)) for one in WRAPPERS), ("FSDP2", (3, 5))], ids=str)
def test_stages_resume_only_in_their_layout_and_are_not_exported_as_the_model(
    host: Host, tmp_path: Path, wrapper: str, widths: tuple[int, int], capsys: pytest.CaptureFixture[str]
) -> None:
    expected, joins = {}, {}
    for rank in range(4):
        with rank_of(wrapper, rank, rank // 2, width=widths[rank // 2]) as state:
            assert {one // 2 for one in state.replicas()} == {rank // 2}
            Keeper(state, rank, 4, host.manager_socket).keep()
            expected[rank], joins[rank] = values(state), join_of(state, rank)
    assert mismatch(joins) == ""
    path = save(host.manager_socket, 1, 4, tmp_path)
    for restore in (Keeper.from_memory, Keeper.from_disk):
        for rank in range(4):
            with rank_of(wrapper, rank, 9, width=widths[rank // 2]) as state:
                state.keep_separately()  # With DDP, it must now find the shares of its stage among all snapshots.
                restore(Keeper(state, rank, 4, host.manager_socket, tmp_path), 1)
                assert values(state) == expected[rank]
        for ranks in (2,) if wrapper == "plain" else (2, 4):
            refused = pytest.raises(ConfigError, match="its 4 ranks held different parts")
            with rank_of(wrapper, 0, 9, ranks=ranks, stages=1) as state, refused:
                restore(Keeper(state, 0, ranks, host.manager_socket, tmp_path), 1)
    assert all(name.startswith("rank") for name in load(path))
    for verb, *options in (["export"], ["convert", "--to", "dcp:dp=2"]):
        assert main([verb, str(path), str(tmp_path / "model"), *options]) == 7
        assert "different parts of a model" in capsys.readouterr().err
    assert main(["convert", str(path), str(tmp_path / "copy")]) == 0
    with rank_of(wrapper, 3, 9, width=widths[1]) as state:
        Keeper(state, 3, 4, "").resume(1, tmp_path / "copy")
        assert values(state) == expected[3]


@pytest.mark.parametrize(("wrapper", "drift"), [("plain", 0), ("DDP", 1)], ids=["equal and unwrapped", "local SGD"])
def test_replicas_still_resume_on_fewer_ranks(
    host: Host, tmp_path: Path, wrapper: str, drift: int, caplog: pytest.LogCaptureFixture
) -> None:
    for rank in (1, 0):
        with rank_of(wrapper, rank, rank * drift, ranks=2, stages=1) as state:
            state.keep_separately()
            Keeper(state, rank, 2, host.manager_socket).keep()
            expected = values(state)
    path = save(host.manager_socket, 1, 2, tmp_path)
    for restore in (Keeper.from_memory, Keeper.from_disk):
        with rank_of(wrapper, 0, 9, ranks=1, stages=1) as state:
            restore(Keeper(state, 0, 1, host.manager_socket, tmp_path), 1)
            assert values(state) == expected
    assert ("differed between the 2 ranks" in caplog.text) == bool(drift)
    assert main(["export", str(path), str(tmp_path / "model")]) == 0, "as in every release"


@pytest.mark.parametrize(("wrapper", "stages"), [("DDP", 2), ("FSDP2", 1)])
def test_ranks_that_share_tensors_must_agree_on_them(wrapper: str, stages: int) -> None:
    joins = {}
    for rank in range(2):
        with rank_of(wrapper, rank, 0, stages=stages, width=3 + rank) as state:
            joins[rank] = join_of(state, rank)
    assert "disagree on the plan" in mismatch(joins)


def test_a_restarted_schedule_infers_its_shapes_without_changing_buffers() -> None:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = nn.BatchNorm1d(2)
        schedule = ScheduleGPipe(PipelineStage(model, 0, 1, CPU), 2)
        hide_shape_inference(ScriptState({"model": model}, rank=0, world_size=1, device=CPU), CPU)
        schedule.step(torch.randn(4, 2))
        assert model.num_batches_tracked == 2
    finally:
        dist.destroy_process_group()


EXPERTS = ("ignored by DDP", "ignored by DDP's reducer", "ignored by FSDP2", "on a sub-mesh")


@contextmanager
def rank_with_expert(
    kind: str, rank: int, value: float, *, ranks: int = 4, trained: bool = True
) -> Iterator[ScriptState]:
    """A rank whose dense layer spans all ranks. Its expert has the same name and shape everywhere."""
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=ranks)
    try:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(2, 4), nn.Linear(2, 4, bias=False).requires_grad_(trained))
        expert = nn.init.constant_(model[1].weight, value)
        if kind == "ignored by DDP's reducer":  # It puts a dot before the names of the root's own parameters.
            model.weight = model.pop(1).weight
        if "DDP" in kind:
            model._ddp_params_and_buffers_to_ignore = ["1.weight", ".weight"]
            model = DistributedDataParallel(model, init_sync=False)
        else:
            if kind == "on a sub-mesh":
                axis = f"efsdp{rank}"
                fully_shard(model[1], mesh=init_device_mesh("cpu", (ranks // 2, 2), mesh_dim_names=("ep", axis))[axis])
            mesh = init_device_mesh("cpu", (ranks,), mesh_dim_names=(f"all{rank}",))
            fully_shard(model, mesh=mesh, ignored_params={expert})
        optimizer = torch.optim.AdamW(one for one in model.parameters() if one.requires_grad)
        state = ScriptState({"model": model, "optimizer": optimizer}, rank=rank, world_size=ranks, device=CPU)
        state.step = 1
        yield state
    finally:
        dist.destroy_process_group()


def save_experts(host: Host, folder: Path, kind: str, *, trained: bool = True) -> Path:
    """Save two different experts on four ranks, and check that each rank gets its own back."""
    expected = {}
    for rank in range(4):
        with rank_with_expert(kind, rank, rank // 2, trained=trained) as state:
            Keeper(state, rank, 4, host.manager_socket).keep()
            expected[rank] = values(state)
    path = save(host.manager_socket, 1, 4, folder)
    for restore in (Keeper.from_memory, Keeper.from_disk):
        for rank in range(4):
            with rank_with_expert(kind, rank, 9, trained=trained) as state:
                restore(Keeper(state, rank, 4, host.manager_socket, folder), 1)
                assert values(state) == expected[rank]
    return path


@pytest.mark.parametrize("kind", EXPERTS)
def test_one_ranks_experts_never_stand_for_the_others(host: Host, tmp_path: Path, kind: str) -> None:
    path = save_experts(host, tmp_path, kind)
    assert main(["export", str(path), str(tmp_path / "model")]) == 7
    for restore in (Keeper.from_memory, Keeper.from_disk):
        with rank_with_expert(kind, 0, 9, ranks=2) as state, pytest.raises(ConfigError, match="held different parts"):
            restore(Keeper(state, 0, 2, host.manager_socket, tmp_path), 1)


@pytest.mark.parametrize("kind", EXPERTS)
def test_experts_that_are_still_equal_are_snapshotted_by_each_rank(host: Host, tmp_path: Path, kind: str) -> None:
    for rank in range(4):
        with rank_with_expert(kind, rank, 1) as state:
            assert state.peers() == state.replicas() == (rank,)
            Keeper(state, rank, 4, host.manager_socket).keep()
    assert main(["export", str(save(host.manager_socket, 1, 4, tmp_path)), str(tmp_path / "model")]) == 0


@pytest.mark.parametrize("kind", EXPERTS)
def test_frozen_weights_that_differ_are_dropped_only_with_a_warning(
    host: Host, tmp_path: Path, kind: str, capsys: pytest.CaptureFixture[str], caplog: pytest.LogCaptureFixture
) -> None:
    """They may be experts, or an average that only rank 0 updates."""
    path = save_experts(host, tmp_path, kind, trained=False)
    assert main(["export", str(path), str(tmp_path / "model")]) == 0
    assert "weight differed between" in "".join(capsys.readouterr())
    for restore in (Keeper.from_memory, Keeper.from_disk):
        caplog.clear()
        with rank_with_expert(kind, 0, 9, ranks=2, trained=False) as state:
            restore(Keeper(state, 0, 2, host.manager_socket, tmp_path), 1)
        assert "weight differed between the 4 ranks" in caplog.text


@contextmanager
def with_average(rank: int, ranks: int, holder: int, seed: int) -> Iterator[ScriptState]:
    """A rank of a DDP job in which only the rank `holder` has an average and a meter."""
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=ranks)
    try:
        torch.manual_seed(seed)
        model = DistributedDataParallel(nn.Linear(2, 2), init_sync=False)
        own = {"average": nn.BatchNorm1d(2), "meter": torch.rand(1)}
        nn.init.normal_(own["average"].weight)
        objects = {**(own if rank % ranks == holder % ranks else {}), "model": model}
        objects["optimizer"] = torch.optim.AdamW(model.parameters())

        def gather(held: list[dict[str, bool]], names: dict[str, bool], group: object) -> None:
            held[:] = [{"model": True, "optimizer": False}] * ranks
            held[holder] = {"average": True, "meter": False, **held[holder]}
            assert held[rank] == names
            assert group is model.process_group

        with mock.patch.object(dist, "all_gather_object", gather):
            objects = with_uneven(objects)
        state = ScriptState(objects, rank=rank, world_size=ranks, device=CPU)
        state.step = 1
        yield state
    finally:
        dist.destroy_process_group()


@pytest.mark.parametrize(("before", "holder"), [(1, 0), (2, 0), (2, -1)])
def test_objects_of_one_rank_resume_on_any_number_of_ranks(
    host: Host, tmp_path: Path, before: int, holder: int
) -> None:
    expected, joins = {}, {}
    for rank in range(before):
        with with_average(rank, before, holder, 0) as state:
            state.objects.modules["model"].module.bias.requires_grad = False
            Keeper(state, rank, before, host.manager_socket).keep()
            expected |= values(state)
            joins[rank] = join_of(state, rank)
            if "meter" in state.others:
                meter = state.others["meter"].state_dict()
    assert mismatch(joins) == ""
    assert load(save(host.manager_socket, 1, before, tmp_path)).keys() == {name for name, _ in expected}
    for restore in (Keeper.from_disk, Keeper.from_memory):
        for rank, ranks in ((0, 1), (0, 2), (1, 2), (0, 3), (2, 3)):
            with with_average(rank, ranks, holder, 9) as state:
                restore(Keeper(state, rank, ranks, host.manager_socket, tmp_path), 1)
                assert values(state).items() <= expected.items()
                assert not state.objects.modules["model"].module.bias.requires_grad
                assert "meter" not in state.others or state.others["meter"].state_dict() == meter
