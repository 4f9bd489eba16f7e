"""Building the command line of a training job, and running one under `holdfast chaos`."""

import importlib.util
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

HOLDFAST = (sys.executable, "-m", "holdfast.launcher.cli")
HOLDFAST_RUN = (*HOLDFAST, "run")
RECOMMENDED = ("--experiment", "runs/baseline")
"""The options of the README's command."""
TORCHRUN = (sys.executable, "-m", "torch.distributed.run")
TORCHRUN_ENVIRONMENT = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
"""Without this setting, torchrun's restarts fail with gloo."""
ALLOCATORS = {"default": {}, "retained": {"MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(1 << 40)}}
"""Settings of glibc's allocator. The second returns no memory to the kernel, like a GPU's caching allocator."""
DEADLINE_S = 240.0
DECODER = "benchmarks.baselines.decoder"
HF_TRAINER = "benchmarks.baselines.hf_trainer"


def script_path(module: str) -> str:
    """Return the file of a module below `holdfast`, such as "examples.byte_decoder", without importing it."""
    spec = importlib.util.find_spec(f"holdfast.{module}")
    assert spec is not None and spec.origin is not None, module
    return spec.origin


def job_command(
    module: str,
    *arguments: object,
    ranks: int,
    options: Sequence[object] = (),
    launcher: Sequence[str] = HOLDFAST_RUN,
) -> list[str]:
    """Build the command that runs a training script on one host.

    Args:
        module: The script, as for `script_path`.
        arguments: The script's arguments.
        ranks: Number of ranks on this host.
        options: Further options of the launcher.
        launcher: `HOLDFAST_RUN` or `TORCHRUN`, optionally followed by options.
    """
    return [str(word) for word in (*launcher, "--nproc-per-node", ranks, *options, script_path(module), *arguments)]


def rendezvous_options(hosts: int, endpoint: str) -> list[str]:
    """Return the options with which either launcher forms a job of several hosts."""
    return ["--nnodes", str(hosts), "--rdzv-backend", "c10d", "--rdzv-endpoint", endpoint, "--rdzv-id", "bench"]


def chaos(
    folder: Path, faults: Sequence[str], run: Sequence[object], script: Sequence[object], ranks: int = 1
) -> dict[str, Any]:
    """Run testing/small_job.py under `holdfast chaos`, and return the report. Steps stop sleeping after the faults."""
    folder.mkdir(parents=True)
    options = ["--events", "events.jsonl", "--lost-host", "wait", *run]
    job = job_command(
        "benchmarks.testing.small_job", *script, "--hurry", folder / "hurry", ranks=ranks, options=options
    )
    command = [*HOLDFAST, "chaos", "--json", "chaos.json", *faults, "--", *job]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        for line in process.stderr:
            print(line, end="", file=sys.stderr, flush=True)
            if "[chaos] no more faults" in line:
                (folder / "hurry").touch()
    if not (folder / "chaos.json").exists():
        raise SystemExit(process.returncode)
    return {**json.loads((folder / "chaos.json").read_text()), "passed": process.returncode == 0}
