"""Save, load and verify 0.5 GB in one process: 84 M parameters in both float32 and bf16.

    save     Holdfast with checksums, safetensors, torch.save, DCP and plain writes, all with fsync
    load     Holdfast with verification, torch.load, safetensors, DCP and plain reads, into new memory;
             Holdfast and torch.load also into existing tensors, for which torch.load needs a copy
    verify   Holdfast's check of every chunk, and plain reads of the same files with as many threads

Every save creates a new file on a disk without dirty pages, and every load reads from the page cache. Each measurement
runs in a forked process. Loaded values are compared bit for bit.
"""

from __future__ import annotations

import multiprocessing
import os
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
import torch.distributed.checkpoint as dcp

from holdfast.benchmarks.checkpoint.measure import durable, settle, warm
from holdfast.benchmarks.checkpoint.state import shapes
from holdfast.benchmarks.harness.timing import alternating_turns
from holdfast.ckpt.tensors import load
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.ckpt.universal.write.save import Part, save_universal
from holdfast.ckpt.universal.write.writer import WriteOptions

BLOCK = 4 << 20
Tensors = dict[str, torch.Tensor]
Sides = dict[str, Callable[[], float]]
"""Each function prepares one system's turn, runs it, checks the result and returns the seconds."""
DTYPES = {torch.float32: "F32", torch.bfloat16: "BF16"}


def state() -> dict[str, torch.Tensor]:
    generator = torch.Generator().manual_seed(0)
    found = {name: torch.randn(shape, generator=generator) for name, shape in shapes(1).items()}
    return found | {f"{name}.bf16": value.bfloat16() for name, value in found.items()}


def raw(value: torch.Tensor) -> memoryview:
    return value.reshape(-1).view(torch.uint8).numpy().data


def apart(act: Callable[[], float]) -> float:
    """Call `act` in a forked process, so that imports are done and no system reuses memory freed by another."""
    fork = multiprocessing.get_context("fork")
    seconds = fork.SimpleQueue()
    child = fork.Process(target=lambda: seconds.put(act()))
    child.start()
    child.join()
    if child.exitcode:
        raise SystemExit("a measurement failed; see the traceback above")
    return seconds.get()


def timed(act: Callable[[], Any], is_correct: Callable[[Any], bool] = lambda _: True) -> float:
    began_s = time.perf_counter()
    result = act()
    seconds = time.perf_counter() - began_s
    assert is_correct(result)
    return seconds


# ---- saves --------------------------------------------------------------------------------------------------


def save_ours(tensors: dict[str, torch.Tensor], path: Path, *, direct: bool = False) -> None:
    parts = [Part(n, "weight", DTYPES[t.dtype], tuple(t.shape), 0, t.numel(), raw(t)) for n, t in tensors.items()]
    save_universal(path, parts, options=WriteOptions(direct=direct))


def save_safetensors(tensors: dict[str, torch.Tensor], path: Path) -> None:
    safetensors.torch.save_file(tensors, path)
    durable(path)


def save_torch(tensors: dict[str, torch.Tensor], path: Path) -> None:
    torch.save(tensors, path)
    durable(path)


def save_dcp(tensors: dict[str, torch.Tensor], path: Path) -> None:
    dcp.save({"model": tensors}, checkpoint_id=path, no_dist=True)


def save_bare(tensors: dict[str, torch.Tensor], path: Path) -> None:
    with open(path, "wb", buffering=0) as out:
        for tensor in tensors.values():
            view = raw(tensor)
            for start in range(0, view.nbytes, BLOCK):
                out.write(view[start : start + BLOCK])
        os.fsync(out.fileno())


SAVES: dict[str, Callable[[dict[str, torch.Tensor], Path], None]] = {
    "ours": save_ours,
    "ours_direct": lambda tensors, path: save_ours(tensors, path, direct=True),
    "safetensors": save_safetensors,
    "torch": save_torch,
    "dcp": save_dcp,
    "bare": save_bare,
}


def saves(work: Path) -> Sides:
    tensors = state()

    def turn(side: str) -> float:
        path = work / f"saved-{side}"
        settle(path)
        return timed(partial(SAVES[side], tensors, path))

    return {side: partial(turn, side) for side in SAVES}


# ---- loads --------------------------------------------------------------------------------------------------


def into_torch(path: Path, live: dict[str, torch.Tensor]) -> None:
    for name, tensor in torch.load(path, weights_only=True).items():
        live[name].copy_(tensor)


def load_safetensors(path: Path) -> dict[str, torch.Tensor]:
    """Load and copy the tensors. load_file() only maps the file, and reads nothing until a tensor is accessed."""
    return {name: tensor.clone() for name, tensor in safetensors.torch.load_file(path).items()}


def load_dcp(path: Path, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    found = {name: torch.empty_like(tensor) for name, tensor in tensors.items()}
    dcp.load({"model": found}, checkpoint_id=path, no_dist=True)
    return found


def load_bare(path: Path, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    found = {name: torch.empty_like(tensor) for name, tensor in tensors.items()}
    with open(path, "rb", buffering=0) as source:
        for tensor in found.values():
            view = raw(tensor)
            while view.nbytes:
                view = view[source.readinto(view) :]
    return found


def loads(work: Path) -> Sides:
    tensors = state()
    paths = {side: work / f"loaded-{side}" for side in SAVES if side != "ours_direct"}
    for side, path in paths.items():
        if not path.exists():
            SAVES[side](tensors, path)
    sides: dict[str, Callable[[], dict[str, torch.Tensor]]] = {
        "ours": lambda: load(paths["ours"], jobs=1),
        "ours_2_jobs": lambda: load(paths["ours"]),
        "torch": lambda: torch.load(paths["torch"], weights_only=True),
        "safetensors": lambda: load_safetensors(paths["safetensors"]),
        "dcp": lambda: load_dcp(paths["dcp"], tensors),
        "bare": lambda: load_bare(paths["bare"], tensors),
    }

    def is_equal(loaded: Tensors) -> bool:
        return all(torch.equal(tensors[name], loaded[name]) for name in tensors)

    def turn(side: str) -> float:
        warm(paths[side.removesuffix("_2_jobs")])
        return timed(sides[side], is_equal)

    def in_place(side: str, act: Callable[[Path, Tensors], object]) -> float:
        """Load into an existing model, as a resuming job does."""
        warm(paths[side])
        live = {name: torch.full_like(tensor, 7) for name, tensor in tensors.items()}
        return timed(partial(act, paths[side], live), lambda _: is_equal(live))

    return {side: partial(turn, side) for side in sides} | {
        "ours_in_place": partial(in_place, "ours", lambda path, live: load(path, into=live)),
        "torch_in_place": partial(in_place, "torch", into_torch),
    }


# ---- verification -------------------------------------------------------------------------------------------


def read_bare(path: Path, jobs: int, block: int) -> None:
    """Read all payload files, with the blocks dealt round-robin to `jobs` threads."""

    def work(index: int) -> None:
        buffer = memoryview(bytearray(block))
        for file in sorted(path.rglob("*.safetensors")):
            with open(file, "rb", buffering=0) as source:
                for at in range(index * block, os.fstat(source.fileno()).st_size, jobs * block):
                    os.preadv(source.fileno(), [buffer], at)

    with ThreadPoolExecutor(jobs) as threads:
        list(threads.map(work, range(jobs)))


def verifications(work: Path) -> Sides:
    path = work / "loaded-ours"
    if not path.exists():
        save_ours(state(), path)

    def turn(act: Callable[[], object]) -> float:
        warm(path)
        return timed(act, lambda problems: not problems)

    sides: Sides = {}
    for jobs in (1, 2):
        sides[f"ours_{jobs}"] = partial(turn, partial(verify, path, jobs=jobs))
        for block in (1 << 18, 1 << 20, 1 << 22, 1 << 23):
            sides[f"bare_{jobs}_{block >> 10}k"] = partial(turn, partial(read_bare, path, jobs, block))
    return sides


def measure(do: str, work: Path, rounds: int) -> dict[str, list[float]]:
    """Return the seconds of each system in each round."""
    torch.set_num_threads(1)
    sides = {"save": saves, "load": loads, "verify": verifications}[do](work)
    spent = alternating_turns(sides, 1 + rounds, lambda side: apart(sides[side]))
    settle(*work.glob("saved-*"))
    return {side: seconds[1:] for side, seconds in spent.items()}  # The first round only warms up.
