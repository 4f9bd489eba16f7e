"""One rank of a job that saves with DCP, or loads a two-rank checkpoint on more ranks with DCP and with Holdfast.

The loaders take turns in the same processes, separated by barriers. A round's figure is that of the slowest rank, and
includes opening the checkpoint. Bytes read come from rchar in /proc/self/io, which includes cached reads. The first
round compares the loaded tensors bit for bit.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

from holdfast.benchmarks.checkpoint.state import shapes
from holdfast.benchmarks.testing.ranks import Rank
from holdfast.ckpt.tensors import load as load_part

Tensors = dict[str, torch.Tensor]
"""This rank's part of each parameter."""


def share(shape: tuple[int, ...], dim: int, rank: int, world: int) -> tuple[tuple[int, int], ...]:
    """Return a rank's box of a parameter that is sharded along `dim`, or along dim 0 if it has only one."""
    dim = min(dim, len(shape) - 1)
    assert shape[dim] % world == 0
    size = shape[dim] // world
    return tuple((rank * size, rank * size + size) if at == dim else (0, n) for at, n in enumerate(shape))


def empty(dim: int, rank: int, world: int) -> Tensors:
    boxes = {name: share(shape, dim, rank, world) for name, shape in shapes(1).items()}
    return {name: torch.empty([stop - start for start, stop in box]) for name, box in boxes.items()}


def as_dtensors(parts: Tensors, mesh: Any, dim: int) -> dict[str, DTensor]:
    placed = {name: Shard(min(dim, part.dim() - 1)) for name, part in parts.items()}
    return {name: DTensor.from_local(part, mesh, [placed[name]], run_check=False) for name, part in parts.items()}


def save(process: Rank, folder: str) -> None:
    process.torch_group()
    rank = process.rank
    world = process.world_size
    parts = empty(0, rank, world)
    generator = torch.Generator().manual_seed(rank)
    for part in parts.values():
        part.normal_(generator=generator)
    dcp.save({"model": as_dtensors(parts, init_device_mesh("cpu", (world,)), 0)}, checkpoint_id=folder)
    dist.barrier()


def theirs(options: dict[str, Any], dim: int, rank: int, world: int, mesh: Any) -> Tensors:
    parts = empty(dim, rank, world)
    dcp.load({"model": as_dtensors(parts, mesh, dim)}, checkpoint_id=options["folder"])
    return parts


def ours(folder: str, state: str, dim: int, rank: int, world: int) -> Tensors:
    parts = empty(dim, rank, world)
    cut = {name: min(dim, part.dim() - 1) for name, part in parts.items()}
    return load_part(folder, state=state, into=parts, rank=rank, world=world, dim=cut, jobs=1)


def bytes_asked() -> int:
    return int(Path("/proc/self/io").read_text().split("rchar:")[1].split()[0])


def load(process: Rank, **options: Any) -> list[dict[str, Any]]:
    process.torch_group()
    rank = process.rank
    world = process.world_size
    mesh = init_device_mesh("cpu", (world,))
    sides: dict[str, Callable[[int], Tensors]] = {
        "dcp": lambda dim: theirs(options, dim, rank, world, mesh),
        "same_files": lambda dim: ours(options["folder"], "weight", dim, rank, world),
        "ours": lambda dim: ours(options["ours"], "fp32", dim, rank, world),
    }
    report = []
    for dim in (0, 1):
        wanted = sum(part.nbytes for part in empty(dim, rank, world).values())
        expected: Tensors = {}
        for turn in range(-1, options["rounds"]):
            for side, loads in sides.items():
                dist.barrier()
                asked, started, used = bytes_asked(), time.perf_counter(), time.process_time()
                found = loads(dim)
                spent, used = time.perf_counter() - started, time.process_time() - used
                asked = bytes_asked() - asked
                figures = torch.tensor([spent, used, asked / wanted], dtype=torch.float64)
                dist.all_reduce(figures, dist.ReduceOp.MAX)
                if turn < 0:  # warm-up for lazy imports and initialization
                    expected = expected or found
                    assert all(torch.equal(expected[name], found[name]) for name in expected), (side, dim)
                else:
                    names = ("wall", "cpu", "amplification")
                    report.append({"dim": dim, "side": side, **dict(zip(names, figures.tolist(), strict=True))})
                del found
    dist.barrier()
    return report
