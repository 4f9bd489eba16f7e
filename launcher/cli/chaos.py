"""`holdfast chaos`: runs a job, injects faults while it trains, and checks the invariants after each fault.

    seed or trace ──▶ schedule ──▶ for each fault: wait ──▶ inject ──▶ fired? survived? ──▶ invariants ──▶ verdict

The exit code is the job's if the job failed, 3 if a fault did not fire or an invariant was violated, and 2 for invalid
arguments. To inject a fault at an exact point of a step, use `holdfast run --faults`.
"""

import argparse
import contextlib
import itertools
import json
import math
import os
import signal
import sys
import tempfile
import time
from collections.abc import Collection, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.terminal import printable
from holdfast.proto.inputs.text import parse_json
from holdfast.proto.inputs.values import parse_path, path_argument
from holdfast.proto.log import without_secrets

from ..agent.forkserver.standby_pool import early_arguments
from ..records.files import RUNS
from ..trial.faults.inject import FaultOutcome, aimed, inject, is_healthy
from ..trial.faults.namespaces import EmulatedHosts
from ..trial.faults.preload import build_library
from ..trial.faults.schedule import (
    DIAGNOSED,
    HOST_LOSSES,
    INSTANT,
    KINDS,
    OF_DISKS,
    OF_RANKS,
    ON_REQUEST,
    PAUSES,
    PRELOADED,
    FaultMix,
    PlannedFault,
    plan_faults,
    read_trace,
)
from ..trial.invariants import span_percentiles
from ..trial.live_job import END_S, JobUnderTest, options_at, with_options
from ..trial.record import History, position_of
from .inner_command import UserCommand, split_options
from .values import (
    OneLineParser,
    at_least,
    given_options,
    naming,
    parse_seconds,
    positive,
    read_record,
    read_text,
    refuse_overwriting,
    refuse_unused,
)

FAILED: Final = 3
HOSTS_MOST: Final = 200
FOLDERS: Final = ("--checkpoint-dir", "--log-dir", "--export-dir")
EXAMPLES: Final = """examples:
  holdfast chaos --every 5s -- holdfast run --nproc-per-node 4 train.py
  holdfast chaos --seed 7 --mtbf 20s --kinds kill,hang,slow,oom --burst 2 -- holdfast run --nproc-per-node 4 train.py
  holdfast chaos --hosts 4 --kinds all --duration 10m -- holdfast run --lost-host wait --checkpoint-dir ckpt train.py
  holdfast chaos --count 0 --json clean.json -- holdfast run --nproc-per-node 4 train.py
  holdfast chaos --trace events.jsonl --speedup 60 --reference clean.json -- holdfast run --nproc-per-node 4 train.py
"""


def _parser() -> argparse.ArgumentParser:
    about = "Run a job and inject faults into it while it trains."
    parser = OneLineParser("holdfast chaos", about, EXAMPLES, abbreviations=False)
    add = parser.add_argument_group("fault timing (choose one)").add_mutually_exclusive_group().add_argument
    add("--every", type=parse_seconds, default=5.0, help="mean time from a recovery to the next fault (default: 5s)")
    add("--mtbf", type=parse_seconds, help="mean time between failures, drawn from a Poisson process")
    add(
        "--trace",
        metavar="FILE",
        help="replay the faults in an event record, a --json report, or a CSV file (seconds,kind,target[,hold])",
    )
    add = parser.add_argument_group("faults").add_argument
    add("--seed", type=int, default=0, help="random seed for times, targets and kinds (default: 0)")
    add("--kinds", default="kill", help=f"'all', or a comma-separated list of: {', '.join(KINDS)} (default: kill)")
    add("--hold", type=parse_seconds, default=5.0, help="mean duration of temporary faults (default: 5s)")
    add("--storage", type=path_argument, metavar="FOLDER", help="the folder that storage-pause blocks on all hosts")
    add("--burst", type=at_least(1), default=1, metavar="N", help="each fault hits 1 to N targets (default: 1)")
    add("--hosts", type=at_least(1), default=1, metavar="N", help="run the job on N emulated hosts (requires root)")
    add("--rack-size", type=at_least(1), default=1, metavar="N", help="hosts fail in racks of N (default: 1)")
    add("--speedup", type=positive, default=1.0, metavar="X", help="divide the intervals of --trace by X (default: 1)")
    add("--count", type=at_least(0, sys.maxsize), default=1000, help="maximum number of faults (default: 1000)")
    add("--duration", type=parse_seconds, default=math.inf, help="stop injecting after this time; the job continues")
    add = parser.add_argument_group("checks").add_argument
    add(
        "--reference",
        type=path_argument,
        metavar="FILE",
        help="--json report of a run without faults; the losses, the final state and the data order must match it",
    )
    add(
        "--deadline",
        type=parse_seconds,
        default=180.0,
        help="time limit for a fault to fire, and for the recovery (default: 3m)",
    )
    add("--start-deadline", type=parse_seconds, default=600.0, help="time limit for the first step (default: 10m)")
    add("--json", type=path_argument, metavar="FILE", help="write the outcome of every fault to FILE")
    parser.add_argument("command", nargs=argparse.REMAINDER, metavar="-- holdfast run ...", help="the job to run")
    return parser


def choose_kinds(text: str, command: Sequence[str], hosts: int) -> list[str]:
    """Parse a --kinds value. Raises ConfigError for a kind that is unknown or does not apply to this job."""
    needs = dict.fromkeys(HOST_LOSSES, "--hosts 2 or more") if hosts < 2 else {}
    if not any(word.startswith(("--checkpoint-dir", "--experiment")) for word in command):
        needs |= dict.fromkeys(OF_DISKS, "a job that writes to disk: pass --checkpoint-dir to holdfast run")
    if "--events=none" in command or ("--events", "none") in itertools.pairwise(command):
        needs |= dict.fromkeys(DIAGNOSED, "the job's event record: remove --events none")
    if text.strip().lower() == "all":
        return [kind for kind in KINDS if kind not in (*needs, *ON_REQUEST)]
    kinds = [kind.strip().lower() for kind in text.split(",")]
    for kind in kinds:
        if kind not in KINDS:
            raise ConfigError(f"unknown fault kind {kind!r}; choose from {', '.join(KINDS)}")
        if kind in needs:
            raise ConfigError(f"the fault kind {kind} needs {needs[kind]}")
    return kinds


def with_own_experiment(command: Sequence[str], parent: Path) -> list[str]:
    """Give a command with --experiment a new folder in `parent`. It would otherwise resume and prune the real job's."""
    start = options_at(command)
    options, program, is_module = split_options(command[start:])
    if not any(word.startswith("--expe") for word in options):  # It may be abbreviated.
        return list(command)
    parent.mkdir(exist_ok=True)
    folder = os.path.abspath(tempfile.mkdtemp(prefix="chaos-", dir=parent))
    _log(f"the job uses {folder} in place of its experiment's folders")
    given = early_arguments(options)[0]
    moved = [f"{name}={folder}/{name[2:]}" for name in FOLDERS if given.get(name, "") not in ("", "none")]
    if "--checkpoint-dir" not in given and given.get("--snapshots") != "off":  # It beats the script's own folder.
        moved.append(f"--checkpoint-dir={folder}")
    options += (f"--experiment={folder}", *moved)
    return [*command[:start], *UserCommand(options=options, program=program, is_module=is_module, environment={}).argv]


class Campaign:
    """One run of `holdfast chaos`. The constructor only validates the arguments, and raises ConfigError."""

    def __init__(self, arguments: argparse.Namespace, given: Collection[str] = ()) -> None:
        self._arguments = arguments
        self._command = with_options(arguments.command[arguments.command[:1] == ["--"] :], [])
        self._trace = _trace(arguments)
        named = ",".join(dict.fromkeys(fault.kind for fault in self._trace)) or arguments.kinds
        self._mix = FaultMix(
            kinds=choose_kinds(named, self._command, arguments.hosts),
            mean_s=arguments.mtbf or arguments.every,
            poisson=arguments.mtbf is not None,
            burst=arguments.burst,
            rack_size=arguments.rack_size,
            hold_s=arguments.hold,
        )
        self._reference = _reference(arguments.reference)
        self._outcomes: list[FaultOutcome] = []
        self._window = {"seconds": 0.0, "steps": 0}
        if not arguments.rack_size <= arguments.hosts <= HOSTS_MOST:
            raise ConfigError(f"--hosts must be from --rack-size {arguments.rack_size} to {HOSTS_MOST}")
        if arguments.storage is None and set(PAUSES) & set(self._mix.kinds):
            raise ConfigError("a pause of storage needs --storage, the folder that stands for the shared file system")
        refuse_unused(given, self._unused())
        refuse_overwriting(
            {"--json": arguments.json}, [parse_path(path) for path in (arguments.trace, arguments.reference) if path]
        )
        if arguments.hosts > 1 and (reason := EmulatedHosts.available()):
            raise ConfigError(f"--hosts: {reason}")
        if arguments.json and (arguments.json.is_dir() or not os.access(arguments.json.parent, os.W_OK)):
            raise ConfigError(f"--json {arguments.json}: expected a file in a writable folder")

    def _unused(self) -> dict[str, str | None]:
        """Return the rules for `refuse_unused`."""
        arguments, kinds = self._arguments, set(self._mix.kinds)
        held = any(fault.kind not in INSTANT and fault.hold_s == arguments.hold for fault in self._trace)
        one_target = arguments.hosts == 1 and kinds.isdisjoint(OF_RANKS)
        faults = "--every --mtbf --trace --seed --kinds --hold --burst --speedup --duration"
        return {
            faults: "with --count 0, which injects no fault" if arguments.count == 0 else None,
            "--seed --kinds --burst": "with --trace, which defines every fault" if self._trace else None,
            "--storage": "without a storage-pause fault" if kinds.isdisjoint(PAUSES) else None,
            "--speedup": None if self._trace else "without --trace",
            "--burst": "on host faults when there is only one host" if one_target else None,
            "--hold": "on these faults: they take effect at once, or the trace defines their duration"
            if kinds.issubset(INSTANT) or (self._trace and not held)
            else None,
        }

    def run(self) -> dict[str, Any]:
        """Start the job, inject the faults, wait for the job to end, and return the report."""
        arguments = self._arguments
        with contextlib.ExitStack() as stack:
            hosts = library = None
            scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="chaos-")))
            if set(PRELOADED) & set(self._mix.kinds):
                library = build_library(scratch)
            if arguments.hosts > 1:
                hosts = stack.enter_context(EmulatedHosts(arguments.hosts, prefix="chaos"))
                stack.enter_context(hosts.attached())
            name = f"chaos-{arguments.seed}-{os.getpid()}"
            command = with_own_experiment(self._command, arguments.storage or RUNS)
            job = JobUnderTest(name, command, hosts, library, arguments.rack_size, arguments.storage, folder=scratch)
            stack.callback(job.close)
            # Emulated hosts run in their own sessions, so signals from the terminal do not reach them.
            for number in (signal.SIGTERM, *((signal.SIGINT, signal.SIGHUP) if hosts else ())):
                if signal.getsignal(number) is not signal.SIG_IGN:
                    stack.callback(signal.signal, number, signal.signal(number, job.interrupt))
            try:
                for host in range(job.host_count):
                    job.start(host)
                self._inject_all(job)
                self._finish(job)
            except KeyboardInterrupt:
                job.await_end(END_S)  # the job got the signal too; a second one would interrupt its final save
                return self._report(job, 130)
            return self._report(job, job.exit_code())

    def _inject_all(self, job: JobUnderTest) -> None:
        arguments = self._arguments
        first = _await_health(job, arguments.start_deadline, "of its start")
        if first is None:
            return
        plan = self._trace or plan_faults(arguments.seed, self._mix, ranks=first["world_size"], hosts=job.host_count)
        began, due_s = time.monotonic(), 0.0
        for number, fault in enumerate(itertools.islice(plan, arguments.count)):
            now_s = time.monotonic() - began
            due_s = (due_s if self._trace or self._mix.poisson else now_s) + fault.wait_s
            if max(due_s, now_s) > arguments.duration or not job.watch(due_s - now_s):
                return
            if (before := _await_health(job, arguments.deadline, f"before fault {number}")) is None:
                return
            at_s = round(time.monotonic() - began, 3)
            outcome = FaultOutcome(aimed(fault, before, job.host_count), at_s, before["step"])
            inject(job, number, outcome, before, arguments.deadline)
            if outcome.fired or job.running():
                self._outcomes.append(outcome)
                _log(f"fault {number}: {outcome.fault} at step {outcome.step}: {_describe_outcome(outcome, job)}")
            if outcome.fired and not outcome.survived and job.running():
                job.note([f"no step within {arguments.deadline:g} s of fault {number}"])
            elif outcome.survived and (after := _await_health(job, arguments.deadline, f"of fault {number}")):
                self._window = {"seconds": round(time.monotonic() - began, 3), "steps": after["step"] - first["step"]}
            job.check(self._reference)
            if job.violations or not outcome.survived:
                return

    def _finish(self, job: JobUnderTest) -> None:
        """Let the job run to completion, unless more than its results is wrong."""
        if not job.differences.issuperset(job.violations):
            return
        for difference in job.violations if job.running() else ():
            _log(difference)
        if job.running():
            _log("no more faults; waiting for the job to finish")
        job.watch(math.inf)
        job.await_end(self._arguments.deadline)
        job.check(self._reference)
        job.check_leaks()
        if job.exit_code() == 0 and self._outcomes and self._outcomes[-1].fired:
            self._outcomes[-1].survived = True
        if job.exit_code() == 0 and self._arguments.reference and (gap := self._gap_in_comparison(job)):
            job.note([gap])

    def _gap_in_comparison(self, job: JobUnderTest) -> str:
        """Why agreeing with the reference shows nothing about a finished job. Empty if it does."""
        fired = [outcome.step for outcome in self._outcomes if outcome.fired]
        if self._arguments.count and not fired:
            return "the job ended before any fault, so no recovery was compared: train longer, or lower --every"
        if job.run.restores_nothing:
            return "every recovery started from step 0, so no state was restored: inject later, or snapshot more often"
        if job.run.inexact_from is None and job.comparison.other_end:
            return job.comparison.other_end
        if not job.comparison.covers(max(fired, default=0) if job.run.inexact_from is None else 0):
            return (
                "nothing could be compared with the reference: it must be the report of the same command, whose script "
                "uses protect(), --protect or holdfast.Trainer"
            )
        return ""

    def _report(self, job: JobUnderTest, code: int | None) -> dict[str, Any]:
        history = job.run.history
        return {
            "seed": self._arguments.seed,
            "exit_code": code,
            "violations": job.violations,
            "records": sorted(job.records),
            "spans_ms": span_percentiles(job.events()),
            "under_faults": self._window,
            "steps_compared": len(job.comparison.steps),
            "tensors_compared": job.comparison.final_tensors,
            "inexact_from": job.run.inexact_from and job.run.inexact_from[1],
            "faults": [asdict(outcome) for outcome in self._outcomes],
            "history": {"losses": history.losses, "ledgers": history.ledgers, "final": history.final},
        }


def _await_health(job: JobUnderTest, deadline_s: float, when: str) -> dict[str, Any] | None:
    status = job.await_status(lambda now: is_healthy(now, job.host_count), deadline_s)
    if status is None and job.running():
        job.note([f"the job was not training with all hosts and parity within {deadline_s:g} s {when}"])
    return status


def _describe_outcome(outcome: FaultOutcome, job: JobUnderTest) -> str:
    if outcome.survived and outcome.fault.kind in PAUSES:
        return f"survived, {outcome.steps_in_pause} steps during the pause"
    if outcome.survived:
        after = f"next step after {outcome.lost_s * 1e3:.0f} ms" if outcome.generations else "no recovery was needed"
        return f"survived, {after}"
    return "DID NOT FIRE" if not outcome.fired else "NOT SURVIVED" if job.running() else "fired; the job ended first"


def _trace(arguments: argparse.Namespace) -> list[PlannedFault]:
    if not arguments.trace:
        return []
    text = read_record("--trace", arguments.trace)
    with naming("--trace", arguments.trace):
        return read_trace(text, hold_s=arguments.hold, speedup=arguments.speedup)


def _reference(path: Path | None) -> History:
    if path is None:
        return History()
    text = read_text("--reference", path)
    try:
        found = parse_json(text)["history"]
        final = {name: [*map(int, checksums)] for name, checksums in found.get("final", {}).items()}
        history = History(dict(found["losses"]), list(found["ledgers"]), final)
        for key in (*history.losses, *history.final):
            position_of(key)
        return history
    except ConfigError as error:
        raise ConfigError(f"--reference {path} is not a report of holdfast chaos --json: {error}") from None
    except ValueError, KeyError, TypeError, AttributeError:
        raise ConfigError(f"--reference {path} is not a report of holdfast chaos --json") from None


def _log(line: str) -> None:
    """Print one line in a single write, because the job prints to the same stream."""
    print(f"[chaos] {printable(without_secrets(line))}\n", end="", file=sys.stderr, flush=True)


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast chaos`; returns the exit code."""
    parser = _parser()
    arguments = parser.parse_args(list(argv))
    report = Campaign(arguments, given_options(parser, argv)).run()
    if arguments.json:
        arguments.json.write_text(json.dumps(without_secrets(report), indent=1) + "\n")
    for span, values in report["spans_ms"].items():
        _log(f"{span:<8}" + "".join(f"  {name} {value:6.0f} ms" for name, value in values.items()))
    for violation in report["violations"]:
        _log(f"INVARIANT VIOLATED: {violation}")
    if not report["records"]:
        _log("the job has no event record: generations, exactness and checkpoints were not checked")
    if arguments.reference:
        compared = f"{report['steps_compared']} steps and {report['tensors_compared']} tensors of the final state"
        _log(f"losses of {compared} were compared with the reference")
    if report["inexact_from"]:
        _log(f"from step {report['inexact_from']} on, a recovery is inexact by design, and nothing was compared")
    fired, survived = (sum(one[what] for one in report["faults"]) for what in ("fired", "survived"))
    code = report["exit_code"]
    ended = "the job was stopped" if code is None else f"exit code of the job: {code}"
    _log(f"seed {arguments.seed}: {fired} faults fired, {survived} survived, {ended}")
    return int(code or (FAILED if report["violations"] or survived < len(report["faults"]) else 0))
