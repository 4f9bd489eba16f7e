"""Train a 4-stage decoder while its ranks fail, train it again without failures, and compare the results bit by bit.

One rank is killed, one crashes and one hangs; each is replaced. Another loses its device, and the other three share its
layers until it returns. A terminal shows the dashboard of `holdfast top`, and a pipe gets a line for each recovery. The
exit code is 0 only if the job survived every fault, the rank returned, and all parameters and optimizer state are
bit-identical. The verdict is read from the event log and the final states, never from the list of planned faults.
"""

import argparse
import contextlib
import os
import shlex
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from rich.console import Console
from rich.live import Live
from rich.text import Text

from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.trace import TRACE_FOLDER, TraceRequest
from holdfast.proto.units import format_duration

from .. import job_registry as registry
from ..coordinator_client import client_of
from ..event_log import claim
from ..job_requests import ANSWER_S
from ..observe.report import write_report
from ..observe.screen import GREEN, GREY, RED, dashboard, progress
from ..records.files import RunRecords
from ..records.model import RunModel
from ..records.summary import number, summarize
from ..trial.comparison import has_same_bits
from ..trial.faults import scripted
from ..trial.runner import RUN_COMMAND, read_run, recording
from .values import OneLineParser

SCRIPT = Path(__file__).parents[2] / "examples" / "byte_decoder.py"
GONE = 3
"""The rank that loses its device and is not replaced."""
FAULTS = ((0.10, 2, "kill"), (0.22, GONE, "gone"), (0.65, 0, "segv"), (0.85, 1, "hang"))
"""(fraction of the run, rank, kind). Faults are tied to steps, so that all of them fire on a machine of any speed."""
RANKS = 4
BACK = 0.34
"""The fraction of the run at which that rank returns. It is early, so that a fast machine has not finished by then."""
REFRESH_S = 0.25


def train(arguments: argparse.Namespace, out: Path, *options: str) -> Iterator[RunModel]:
    """Run the job in `out`, and yield its records a few times a second and once it has ended. Exits if the job
    fails."""
    job = f"{out.name}-{os.getpid()}"
    command = [
        *RUN_COMMAND, "--nproc-per-node", str(RANKS), "--job-id", job, "--log-dir", str(out), *options,
        str(SCRIPT), "--preset", arguments.preset, "--steps", str(arguments.steps),
        "--microbatches", "4", "--microbatch-size", "2", "--context", "64", "--out", str(out / "state"),
    ]  # fmt: skip
    for pattern in ("state/rank-*.safetensors", f"{TRACE_FOLDER}/*.*.jsonl"):  # the results of an earlier demo
        for path in out.glob(pattern):
            path.unlink()
    environment = os.environ | recording(TraceRequest(folder=str(out.absolute())))
    claim(out / "events.jsonl", job, fresh=True)
    records, output = RunRecords([out / "events.jsonl"]), out / "output.log"
    output.write_text(f"{shlex.join(command)}\n")
    with (
        output.open("a") as log,
        subprocess.Popen(command, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log) as process,
    ):
        try:
            while process.returncode is None:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    process.wait(REFRESH_S)
                yield records.refresh()
        finally:
            process.terminate()
    if process.returncode:
        last = "\n".join(output.read_text(errors="replace").splitlines()[-8:])
        raise SystemExit(f"{last}\ndemo: the job ended with exit code {process.returncode}; see {output}")


def scripted_faults(steps: int) -> str:
    """The value of --faults. It names no microbatch, because a repartition may pass that one to another rank."""
    return ";".join(f"rank={rank},step={int(at * steps)},at=backward,kind={kind}" for at, rank, kind in FAULTS)


def readmit(job: str) -> bool:
    """Do what `holdfast drain --undo` does for the rank that is gone, and return whether the job accepted it.

    On a busy machine, the job could finish while a new process starts.
    """
    try:
        with client_of(registry.find(job)) as client:
            refused, _ = client.drain(str(GONE), ANSWER_S, undo=True)
    except ConfigError, PeerLost:
        return False
    return not refused


def with_faults(arguments: argparse.Namespace, out: Path, console: Console) -> RunModel:
    """The first run, shown live."""
    options = "--min-ranks", str(RANKS - 1), "--lease-min", "1", "--faults", scripted_faults(arguments.steps)
    readmitted, printed = False, 0
    with Live(console=console, auto_refresh=False) as live:
        for model in train(arguments, out, *options):
            away = GONE in model.ranks and model.ranks[GONE].state == "retired"
            if away and not readmitted and (model.steps.recent["step"] >= BACK * arguments.steps).any():
                readmitted = readmit(model.job)
            live.update(dashboard(model, time.time(), console.width, console.height - 1), refresh=True)
            for outage in model.outages[printed:] if not console.is_interactive else ():
                print(
                    f"  step {outage.resume_step}: {outage.cause}; next step in {format_duration(outage.seconds)}",
                    flush=True,
                )
            printed = len(model.outages)
    return model


def undisturbed(arguments: argparse.Namespace, out: Path, console: Console) -> RunModel:
    """The second run, as a progress bar."""
    with Live(console=console, auto_refresh=False) as live:
        for model in train(arguments, out):
            live.update(progress(summarize(model, time.time()), console.width), refresh=True)
    return model


def survived(model: RunModel) -> tuple[bool, str]:
    """Whether the job survived all of FAULTS, and a line that says so."""
    return scripted.survived(model, [(rank, kind) for _, rank, kind in FAULTS])


def resized(model: RunModel) -> tuple[bool, str]:
    """Whether a step was committed without the rank that is gone and a later one with it, and a line that says so."""
    members = [outage.members for outage in model.outages if outage.members]
    left = next((index for index, ranks in enumerate(members) if GONE not in ranks), None)
    if left is None:
        return False, f"DID NOT continue without rank {GONE}"
    back = any(GONE in ranks for ranks in members[left:])
    return back, f"continued on {len(members[left])} ranks; rank {GONE} {'came' if back else 'DID NOT come'} back"


def verdict(broken: RunModel, unbroken: RunModel, state: tuple[bool, str]) -> dict[str, tuple[bool, str]]:
    """The lines of the verdict by heading, each with whether its check passed."""
    faulty, clean = (summarize(model, time.time()) for model in (broken, unbroken))
    total = faulty.spans_s.get("total", {})
    times = f"median {format_duration(total.get('p50'))}, worst {format_duration(total.get('worst'))} to the next step"
    recovery = f"{times}; a step takes {format_duration(clean.step_s)}; {faulty.exactness}"
    losses = f"{number(faulty.loss, '.8f')} with faults, {number(clean.loss, '.8f')} without"
    return {
        "faults": survived(broken),
        "recovery": (bool(faulty.exact), recovery) if broken.recoveries else (False, "none was recorded"),
        "elastic": resized(broken),
        "loss": (faulty.loss is not None and faulty.loss == clean.loss, losses),
        "state": state,
    }


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast demo`; returns the exit code."""
    try:
        return _demonstrate(argv)
    except KeyboardInterrupt:
        return 130


def _demonstrate(argv: Sequence[str]) -> int:
    """Both runs, the verdict and the report."""
    parser = OneLineParser("holdfast demo", __doc__ or "")
    parser.add_argument("--steps", type=int, default=100, help="optimizer steps of each run (100)")
    parser.add_argument("--preset", default="demo", help="size of the model (demo)")
    parser.add_argument("--out", type=Path, default=Path("demo-out"), help="for both runs and the report (demo-out)")
    arguments = parser.parse_args(list(argv))
    if arguments.steps < 100:
        parser.error("--steps must be at least 100, to leave room for every fault")
    folders, console = (arguments.out / "with-faults", arguments.out / "undisturbed"), Console(highlight=False)
    try:
        for folder in folders:
            folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        parser.error(f"cannot write {error.filename}: {error.strerror}; give another --out")
    console.width = min(console.width, 110)
    console.print(f"[bold]1/2  A decoder trains on 4 pipeline stages, and {len(FAULTS)} faults hit it")
    broken = with_faults(arguments, folders[0], console)
    console.print("\n[bold]2/2  The same job, undisturbed")
    unbroken = undisturbed(arguments, folders[1], console)
    lines = verdict(broken, unbroken, has_same_bits(*map(read_run, folders)))
    console.print()
    for name, (good, text) in lines.items():
        mark = (" ✓ ", GREEN) if good else (" ✗ ", RED)
        console.print(Text.assemble(mark, (f"{name:<9}", GREY), (text, "bold" if name == "state" else "")))
    report = arguments.out.absolute() / "report.html"
    write_report([broken, unbroken], report, time.time())
    print(f"\n   report   {report.as_uri()}")
    return 0 if all(good for good, _ in lines.values()) else 1
