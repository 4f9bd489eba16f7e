"""Runs a small job on all hosts twice, the second time through a kill and a hang, and compares the runs."""

import json
import os
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from holdfast.proto import env
from holdfast.proto.net.address import join
from holdfast.proto.trace import TraceRequest

from ..agent.rendezvous.loopback import LOOPBACK
from ..records.files import EVENTS, RunRecords
from ..trial.comparison import has_same_bits
from ..trial.faults.scripted import survived
from ..trial.runner import RUN_COMMAND, Deadlines, read_run, run_job
from .peers import Peers
from .settings import Settings
from .verdicts import Result

SCRIPT: Final = Path(__file__).parents[2] / "examples" / "both_apis.py"
STEPS: Final = 12
FAULT_STEPS: Final = {"kill": 4, "hang": 8}
STOP_S: Final = 10.0
"""Shorter than the time that a rank gets to exit, so that a job never outlives the rank that started it."""
PATIENT: Final = "--host-lease=60"
"""No host is lost on purpose, and a busy one must not be taken for lost."""


def environment_in(folder: Path) -> dict[str, str]:
    """The environment of a process that keeps its files in `folder`, and takes no settings from an enclosing job."""
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name == env.TOKEN or not (name in env.OF_RANK or name.startswith(("PET_", "TORCHELASTIC_")))
    }
    return inherited | {"TMPDIR": str(folder), "XDG_RUNTIME_DIR": str(folder), "PYTHONSAFEPATH": "1", env.REPORT: "0"}


def failed(what: str, log_tail: str) -> Result:
    """The result of a process that failed, with the last error in its output."""
    lines = log_tail.splitlines()
    errors = [line.strip().removeprefix("holdfast: error: ") for line in lines if "error: " in line.lower()]
    return {"error": ": ".join([what, *errors[-1:]]), "log": lines}


def run_to_end(what: str, command: Sequence[str], out: Path, timeout_s: float) -> Result:
    """Run a command, with its output in the folder `out`. The result is empty if it succeeds."""
    deadlines = Deadlines(end_s=timeout_s, stop_s=STOP_S)
    run = run_job(command, TraceRequest(folder=str(out)), environment_in(out.parent), deadlines)
    if run.exit_code is None:
        return failed(f"{what} did not end within {timeout_s:g} s (--timeout)", run.log_tail)
    return failed(f"{what} exited with code {run.exit_code}", run.log_tail) if run.exit_code else {}


def try_recovery(peers: Peers, api: str, settings: Settings, folder: Path) -> list[Result]:
    """Return each host's comparison of the two runs, or the errors of the first run that fails."""
    last_rank = sum(one["ranks"] for one in peers.gather(lambda: {"ranks": settings.ranks})) - 1
    planned = (last_rank, "kill"), (0, "hang")
    point = "backward" if api == "trainer" else "user"  # Holdfast does not see the passes of a script's own loop
    scripted = ";".join(f"rank={rank},step={FAULT_STEPS[kind]},at={point},kind={kind}" for rank, kind in planned)
    unbroken = folder / api
    broken = folder / f"{api}-faults"
    for out, faults in ((unbroken, ""), (broken, scripted)):
        hosts = _train(peers, api, settings, out, faults)
        if any("error" in one for one in hosts):
            return hosts

    def outcome() -> Result:
        identical, state = has_same_bits(read_run(broken), read_run(unbroken))
        result = {"identical": identical, "state": state, "foreign_contexts": _foreign_contexts(unbroken, broken)}
        if peers.index:
            return result
        model = RunRecords([broken / EVENTS]).refresh()
        outlived, text = survived(model, planned)
        seconds = [round(outage.seconds, 3) for outage in model.outages]
        return result | {"survived": outlived, "faults": text, "recoveries_s": seconds}

    return peers.gather(outcome)


def _foreign_contexts(*runs: Path) -> list[str]:
    records = [json.loads(path.read_text()) for run in runs for path in run.glob("state/*.contexts")]
    text = "rank {rank} trains on GPU {gpu}, but has contexts on GPUs {contexts}"
    return sorted({text.format(**record) for record in records if record["contexts"] != [record["gpu"]]})


def _train(peers: Peers, api: str, settings: Settings, out: Path, faults: str) -> list[Result]:
    address = os.environ[env.ADDRESS] if peers.count > 1 else LOOPBACK
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # it never listens, so the store can share it
        reserved.bind((address, 0))
        endpoint = peers.gather(lambda: {"endpoint": join(address, reserved.getsockname()[1])})[0]["endpoint"]
        several = [f"--nnodes={peers.count}", f"--node-rank={peers.index}", f"--rdzv-endpoint={endpoint}", PATIENT]
        command = [
            *RUN_COMMAND,
            *(several if peers.count > 1 else ["--standalone"]),
            *(f"--local-addr={address}", f"--nproc-per-node={settings.ranks}", f"--log-dir={out}"),
            *("--checkpoint-dir=none", f"--faults={faults}" if faults else "--max-restarts=0"),
            *(str(SCRIPT), api, f"--steps={STEPS}", f"--out={out / 'state'}"),
        ]
        what = "the job did not recover: it" if faults else "the job without faults"
        return peers.gather(lambda: run_to_end(what, command, out, settings.timeout_s))
