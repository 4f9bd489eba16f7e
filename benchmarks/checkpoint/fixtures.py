"""The source checkpoints of the benchmark, each created once and cached in a folder.

    deepspeed()   written by two DeepSpeed ranks; needs DeepSpeed's environment and takes minutes
    emitted()     DeepSpeed's format written by Holdfast, for measurements without a baseline; takes seconds
    dcp()         saved by two ranks with torch.distributed.checkpoint, plus a tiled copy in Holdfast's format

A fixture's folder gets its final name only when it is complete.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

import numpy as np

from holdfast.benchmarks.checkpoint.state import shapes
from holdfast.benchmarks.harness.logged import LoggedJob
from holdfast.benchmarks.testing.ranks import run_ranks
from holdfast.ckpt.formats import open_any, write_as
from holdfast.ckpt.universal.model import ParamGroup, TensorState
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.write.save import Part, save_universal
from holdfast.ckpt.universal.write.writer import Details, WriteOptions, Writer

HERE = Path(__file__).resolve().parent
STATES = ("fp32", "exp_avg", "exp_avg_sq")


def environment(python: Path) -> dict[str, str]:
    """Return an environment with one thread per process, and the interpreter's tools (ninja) on the PATH."""
    path = os.pathsep.join([str(python.parent), os.environ.get("PATH", "")])
    more = {"PATH": path, "OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu", "PYTHONSAFEPATH": "1"}
    # An installed package has cached bytecode. A checkout needs it too, or compile time would be measured.
    return {**{name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}, **more}


def once(folder: Path, make: Callable[[Path], None]) -> Path:
    """Return the folder, creating it with `make` if it does not exist."""
    if not folder.is_dir():
        unfinished = folder.with_name(f"{folder.name}.unfinished")
        subprocess.run(["rm", "-rf", str(unfinished)], check=True)
        make(unfinished)
        unfinished.rename(folder)
    return folder


def deepspeed(work: Path, python: Path, stage: int, scale: int) -> Path:
    """Return a checkpoint written by two DeepSpeed ranks."""

    def make(at: Path) -> None:
        launcher = [python, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 2]
        options = json.dumps({"stage": stage, "scale": scale, "save": str(at)})
        with LoggedJob() as job:
            job.start([*launcher, HERE / "deepspeed_rank.py", options], environment(python))
            job.finish()

    return once(work / f"zero{stage}-scale{scale}", make)


def values(scale: int, states: tuple[str, ...] = STATES) -> list[Part]:
    """Describe master weights, optimizer state and bf16 weights, whose bytes are generated on demand."""

    def numbers(index: int, shape: tuple[int, ...]) -> Callable[[], memoryview]:
        return lambda: np.random.default_rng(index).standard_normal(shape, np.float32).data.cast("B")

    def rounded(index: int, shape: tuple[int, ...]) -> Callable[[], memoryview]:
        return lambda: np.random.default_rng(index).standard_normal(shape, np.float32).view("<u2")[..., 1::2].tobytes()

    parts = []
    for index, (name, shape) in enumerate(shapes(scale).items()):
        size = int(np.prod(shape))
        for at, state in enumerate(states):
            role = "param" if state == "fp32" else "optim"
            parts.append(Part(name, state, "F32", shape, 0, size, numbers(3 * index + at, shape), role))
        parts.append(Part(name, "weight", "BF16", shape, 0, size, rounded(3 * index, shape)))
    return parts


def details(scale: int) -> Details:
    """Describe one parameter group with all parameters at step 2."""
    names = tuple(shapes(scale))
    hyper = {"lr": 1e-3, "betas": [0.9, 0.999], "eps": 1e-8, "weight_decay": 0.01}
    trainer = {"global_steps": 2, "global_samples": 4, "skipped_steps": 0}
    return Details(metadata={"trainer": trainer}, groups=(ParamGroup(0, hyper, names),), steps=dict.fromkeys(names, 2))


def emitted(work: Path, scale: int) -> Path:
    """Return a two-rank ZeRO-2 checkpoint written by Holdfast."""

    def make(at: Path) -> None:
        with tempfile.TemporaryDirectory(dir=work) as folder:
            source = save_universal(Path(folder, "ours"), values(scale), details(scale), WriteOptions(fsync=False))
            with Reader(source, verify=False) as reader:
                write_as("deepspeed:zero2,dp=2", reader, at)

    return once(work / f"emitted-scale{scale}", make)


def dcp(work: Path) -> tuple[Path, Path]:
    """Return the float32 parameters as saved by two DCP ranks along dim 0, and a tiled copy in Holdfast's format."""

    def make(at: Path) -> None:
        run_ranks("holdfast.benchmarks.checkpoint.rank:save", 2, {"folder": str(at)})

    saved = once(work / "dcp", make)

    def ours(at: Path) -> None:
        with Reader(open_any(saved)) as reader, Writer(at, WriteOptions(tile=True)) as writer:
            tensors = list(reader.checkpoint.states.values())
            # Only optimizer files, which other loaders do not read, are tiled. So store the tensors as master weights.
            writer.begin([TensorState(t.name, "fp32", t.dtype, t.shape) for t in tensors])
            for tensor in tensors:
                writer.put(tensor.name, "fp32", reader.read(*tensor.key))
            writer.commit()

    return saved, once(work / "dcp-ours", ours)
