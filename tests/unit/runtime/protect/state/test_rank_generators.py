"""After a resume in another layout, ranks share random numbers exactly if they would in a fresh job of that layout."""

import itertools
import random
from contextlib import contextmanager

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore
from torch.utils.data import DataLoader

from holdfast.runtime.protect.data.loader import Batches
from holdfast.runtime.protect.state.script_state import ScriptState

from support.keeping import Keeper, save

MESHES = itertools.count()
"""torch caches meshes that compare equal, together with their rank."""


class Run:
    """The loop's own state."""

    def __init__(self, batches):
        self.batches = batches

    def state_dict(self):
        return {"data": self.batches.state_dict()}

    def load_state_dict(self, state):
        self.position = state["data"]


@contextmanager
def rank_of(wrapper, grid, rank, *, seeds_by_replica=True, noise_seed=None):
    """Each row of `grid` is a replica. All ranks share Python's generator, and each replica has its own others."""
    ranks = sum(map(len, grid))
    dist.init_process_group("fake", store=FakeStore(), rank=rank, world_size=ranks)
    try:
        names = tuple(f"{axis}{next(MESHES)}" for axis in "dt")
        mesh = DeviceMesh("cpu", grid, mesh_dim_names=names)
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4))
        if len(grid[0]) > 1:
            parallelize_module(model[0], mesh[names[1]], ColwiseParallel(), src_data_rank=None)
        if wrapper == "FSDP2":
            fully_shard(model, mesh=mesh[names[0]])
        if wrapper == "DDP":
            model = DistributedDataParallel(model, init_sync=False)
        replica = mesh.get_coordinate()[0]
        random.seed(0)
        torch.manual_seed(1 + replica * seeds_by_replica)
        noise = random.Random(replica if noise_seed is None else noise_seed)
        loader = DataLoader(range(999), 3, shuffle=True, generator=torch.Generator().manual_seed(replica))
        objects = {"model": model, "optimizer": torch.optim.SGD(model.parameters()), "noise": noise}
        state = ScriptState(objects, rank=rank, world_size=ranks, device=torch.device("cpu"))
        batches = Batches(loader)
        state.keep("run", Run(batches))

        def draw():
            return random.random(), torch.rand(()).item(), noise.random(), tuple(next(batches).tolist())

        yield state, batches, draw
    finally:
        dist.destroy_process_group()


def sharing(draws):
    """For each generator and rank, the first rank that has drawn the same."""
    return [[column.index(value) for value in column] for column in zip(*draws, strict=True)]


def ranks_of(grid):
    return range(sum(map(len, grid)))


@pytest.mark.parametrize(
    ("wrapper", "before", "after"),
    [
        ("DDP", [[0]], [[0], [1], [2]]),
        ("plain", [[0], [1]], [[0, 1], [2, 3], [4, 5]]),
        pytest.param("plain", [[0, 1], [2, 3]], [[0], [1], [2]], marks=pytest.mark.long),
        pytest.param("FSDP2", [[0, 1]], [[0, 1], [2, 3]], marks=pytest.mark.long),
        ("FSDP2", [[0, 1], [2, 3]], [[0, 2], [1, 3]]),
    ],
    ids=["more replicas", "wider", "narrower", "more replicas of a group", "another order"],
)
def test_each_rank_gets_the_generators_of_its_role(host, tmp_path, wrapper, before, after):
    unbroken = {}
    for rank in ranks_of(before):
        with rank_of(wrapper, before, rank) as (state, batches, draw):
            state.generators.with_loader(batches.own_generators, None, shares_order=False)
            draw()
            state.step = 1
            Keeper(state, rank, len(ranks_of(before)), host.manager_socket).keep()
            unbroken[rank] = draw()
    path = save(host.manager_socket, 1, len(ranks_of(before)), tmp_path)
    fresh, resumed = [], []
    for rank in ranks_of(after):
        with rank_of(wrapper, after, rank) as (state, batches, draw):
            fresh.append(draw())
        with rank_of(wrapper, after, rank) as (state, batches, draw):
            message = Keeper(state, rank, len(ranks_of(after)), "").resume(1, path)
            position = state.others["run"].position
            batches.load_state_dict(state.generators.with_loader(batches.own_generators, position, shares_order=False))
            resumed.append(draw())
    assert sharing(resumed) == sharing(fresh)
    assert all(resumed[new[0]] == unbroken[old[0]] for old, new in zip(before, after, strict=False))
    assert "declares the roles" not in message or (wrapper == "plain" and len(after[0]) == 1)


def test_added_replicas_keep_sharing_a_generator_whose_seed_is_new_in_each_launch(host, tmp_path):
    with rank_of("DDP", [[0]], 0, noise_seed=5) as (state, _, draw):
        state.step = 1
        Keeper(state, 0, 1, host.manager_socket).keep()
        expected = draw()[2]
    path = save(host.manager_socket, 1, 1, tmp_path)
    seeds = []
    for rank in (0, 1):
        with rank_of("DDP", [[0], [1]], rank, noise_seed=6) as (state, _, draw):
            Keeper(state, rank, 2, "").resume(1, path)
            seeds.append(state.generators.passed_seeds())
            state.generators.keep_shared([first == last for first, last in zip(seeds[0], seeds[-1], strict=True)])
            assert draw()[2] == expected


def test_added_ranks_without_a_declared_role_are_reported(host, tmp_path):
    with rank_of("plain", [[0]], 0) as (state, _, _):
        state.step = 1
        Keeper(state, 0, 1, host.manager_socket).keep()
    path = save(host.manager_socket, 1, 1, tmp_path)
    with rank_of("plain", [[0], [1]], 0) as (state, _, _):
        assert "seed them in each step" in Keeper(state, 0, 2, "").resume(1, path)


def test_an_added_replica_differs_if_the_script_has_not_seeded_it_yet(host, tmp_path):
    with rank_of("DDP", [[0]], 0) as (state, _, _):
        state.step = 1
        Keeper(state, 0, 1, host.manager_socket).keep()
    path = save(host.manager_socket, 1, 1, tmp_path)
    drawn = []
    for rank in (0, 1):
        with rank_of("DDP", [[0], [1]], rank, seeds_by_replica=False) as (state, _, _):
            Keeper(state, rank, 2, "").resume(1, path)
            drawn.append((random.random(), torch.rand(()).item()))
    assert sharing(drawn) == [[0, 1], [0, 1]]
