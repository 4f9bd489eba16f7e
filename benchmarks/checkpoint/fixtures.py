"""The source checkpoints of the conversions, each written once by two DeepSpeed ranks and cached in a folder.

A fixture's folder gets its final name only when it is complete.
"""

import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

from holdfast.benchmarks.harness.logged import LoggedJob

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


def deepspeed(work: Path, python: Path, stage: int) -> Path:
    """Return a checkpoint written by two DeepSpeed ranks."""

    def make(at: Path) -> None:
        launcher = [python, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 2]
        options = json.dumps({"stage": stage, "save": str(at)})
        with LoggedJob() as job:
            job.start([*launcher, HERE / "deepspeed_rank.py", options], environment(python))
            job.finish()

    return once(work / f"zero{stage}", make)
