"""Compare the export of per-rank FSDP files with loading and concatenating them in torch.

Both sides are fresh processes that read bfloat16 shards from the page cache and write one durable safetensors file.
They take turns, and their outputs must be equal. The speedup is also given without the time that torch's side takes to
start, import its libraries and exit.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor, Shard

from holdfast.benchmarks.checkpoint.measure import Spent, run, settle, warm
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.report import spread

RANKS = 8
SHAPE = (4096, 1024)
CKPT = (sys.executable, "-m", "holdfast.launcher.cli", "ckpt")
WITH_TORCH = """
import os, sys, time
from concurrent.futures import ThreadPoolExecutor
import torch, torch.distributed.tensor
from safetensors.torch import save_file
began = time.perf_counter()
target, *files = sys.argv[1:]
ranks = list(ThreadPoolExecutor(os.cpu_count()).map(lambda file: torch.load(file, weights_only=False), files))
save_file({name: torch.cat([rank.pop(name)._local_tensor for rank in ranks]) for name in list(ranks[0])}, target)
os.fsync(os.open(target, os.O_RDONLY))
print(time.perf_counter() - began)
"""


def write_ranks(folder: Path, nbytes: float) -> list[str]:
    """Save each rank's DTensors. Sharding needs no communication, so this process takes each rank's place in turn."""
    from torch.testing._internal.distributed.fake_pg import FakeStore

    folder.mkdir()
    count = max(round(nbytes / (2 * SHAPE[0] * SHAPE[1])), 1)
    files = [str(folder / f"model_world_size_{RANKS}_rank_{rank}.pt") for rank in range(RANKS)]
    for rank, file in enumerate(files):
        dist.init_process_group("fake", rank=rank, world_size=RANKS, store=FakeStore())
        mesh = dist.init_device_mesh("cpu", (RANKS,), mesh_dim_names=("fsdp",))
        values = torch.randn(SHAPE[0] // RANKS, SHAPE[1]).bfloat16()
        shards = {f"layers.{at}.weight": DTensor.from_local(values.roll(at), mesh, [Shard(0)]) for at in range(count)}
        torch.save(shards, file)
        dist.destroy_process_group()
    return files


def measure(work: Path, size_gb: float, rounds: int) -> dict[str, Any]:
    """Return each side's time and peak memory, and the ratios of their times in the same round."""
    source = work / "actor"
    files = write_ranks(source, size_gb * 1e9)
    targets = {"holdfast": work / "export", "torch": work / "joined.safetensors"}
    commands = {
        "holdfast": [*CKPT, "export", str(source), str(targets["holdfast"])],
        "torch": [sys.executable, "-c", WITH_TORCH, str(targets["torch"]), *files],
    }
    spent: dict[str, list[Spent]] = {side: [] for side in commands}
    working_s = []
    for turn in range(rounds):
        for side in sorted(commands, reverse=bool(turn % 2)):
            settle(targets[side])
            warm(source)
            spent[side].append(run(commands[side], log=work / f"{side}.log"))
        working_s.append(float((work / "torch.log").read_text().split()[-1]))
    run([*CKPT, "diff", *map(str, targets.values()), "--weights-only"], log=work / "diff.log")
    settle(source, *targets.values())
    ours = [turn.wall for turn in spent["holdfast"]]
    return {
        "seconds": {side: spread((turn.wall for turn in turns), 2) for side, turns in spent.items()},
        "cpu_seconds": {side: spread((turn.cpu for turn in turns), 2) for side, turns in spent.items()},
        "peak_mb": {side: round(max(turn.rss for turn in turns) / 1e6) for side, turns in spent.items()},
        "speedup": spread((theirs.wall / own for theirs, own in zip(spent["torch"], ours, strict=True)), 2),
        "speedup_after_imports": spread((theirs / own for theirs, own in zip(working_s, ours, strict=True)), 2),
    }


@row(
    option("--sizes", type=float, nargs="+", default=[0.3, 3.0], metavar="GB", help="of the model (0.3 3)"),
    option("--rounds", type=int, choices=range(1, 101), metavar="N", default=3, help="turns of a side (3)"),
    option("--work", type=Path, metavar="FOLDER", help="write below this folder, to measure its disk"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    with tempfile.TemporaryDirectory(prefix="holdfast-per-rank-", dir=arguments.work) as work:
        for size_gb in arguments.sizes:
            yield {"size_gb": size_gb, "ranks": RANKS, **measure(Path(work), size_gb, arguments.rounds)}


if __name__ == "__main__":
    exec_row("per_rank")
