"""Kill entire hosts in network namespaces (needs root). Every run must match the uninterrupted run bit for bit.

    PYTHONPATH=tests python -m long.host_losses [--codes 2+1,4+2] [--policy wait|spread|beyond] [--out FILE --resume]

For each code k+m, jobs run on k+m hosts with one rank and one pipeline stage per host. The policies are:

- wait: every combination of 1..m hosts is killed, --per-job combinations per job. The hosts return with empty memory
  and their state is decoded from parity. The next combination follows once parity is complete again.
- spread: one job per combination. The lost ranks restart on the surviving hosts.
- beyond: one job per combination of m+1 hosts. The job must exit promptly with one line that names the lost state.

The checks cover exit codes, the final parameters and optimizer state, and one recovery per failure. A combination
counts as shown if its job passed. This tests correctness, not speed: leases are long, so that a slow host on a busy
machine is not declared lost.
"""

import argparse
import contextlib
import itertools
import json
import random
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from holdfast.benchmarks.testing.final_state import differences
from holdfast.benchmarks.testing.report import BenchmarkReport, add_output_options, format_spread, spread

from support.hosts import HostJob, Hosts, HostsEnded, start_job, wait_for
from support.jobs import Ended, reference

SCRIPT = Path(__file__).resolve().parents[1] / "support" / "scripts" / "hostjob.py"
SECRET = "host-losses"
START_S, RECOVER_S, END_S = 240.0, 180.0, 240.0
STEPS_PER_LOSS, STEPS_MORE = 24, 16
"""Steps until the job is hurried. At 0.5 s per step, each failure gets 12 s of training."""
HOST_LEASE_S, RANK_LEASE_S = 15.0, 10.0
JOB_S = 60.0
"""Initial estimate of a job's startup and shutdown time, used until one has been measured."""
WAVE = 2
"""Number of hosts that start at once. Each imports torch three times, and the test machines have two cores."""


def combinations(hosts: int, most: int) -> list[tuple[int, ...]]:
    """Return every set of 1..most hosts, in a fixed shuffled order."""
    found = [lost for count in range(1, most + 1) for lost in itertools.combinations(range(hosts), count)]
    random.Random(hosts).shuffle(found)
    return found


def sets_of(k: int, m: int, policy: str) -> list[tuple[int, ...]]:
    """Return the sets of hosts that a policy loses: 1..m hosts, or m+1 if a host remains to report the failure."""
    if policy != "beyond":
        return combinations(k + m, m)
    return [lost for lost in combinations(k + m, m + 1) if len(lost) == m + 1 < k + m]


def steps_of(job: HostJob) -> int:
    """Return the newest step that any rank has printed."""
    newest = 0
    for index in job.processes:
        path = job.folder / f"host{index}" / "run.out"
        if path.exists():
            with path.open("rb") as file:
                file.seek(max(0, path.stat().st_size - 400))
                words = file.read().decode(errors="replace").split("\n")
            newest = max([newest, *(int(w.rsplit(" ", 1)[1]) for w in words[1:-1] if w.startswith("hostjob: rank"))])
    return newest


def count(job: HostJob, event: str) -> int:
    """Count the events of one kind so far."""
    return sum(one["event"] == event for one in job.events())


def protected_placement(job: HostJob) -> int:
    """Number of the newest placement whose parity is complete."""
    return max((one["placement"] for one in job.events() if one["event"] == "protected"), default=0)


def newest_placement(job: HostJob) -> int:
    """Number of the newest placement."""
    return max((one["placement"] for one in job.events() if one["event"] == "placement"), default=0)


def is_protected(job: HostJob) -> bool:
    """Whether the newest placement's parity is complete."""
    return 0 < newest_placement(job) == protected_placement(job)


def leader(job: HostJob, lost: tuple[int, ...]) -> str:
    """Return the leader's address from a surviving host's registry, or "" if there is no leader yet."""
    newest: tuple[float, str] = (0.0, "")
    for index, process in job.processes.items():
        if process.poll() is None and index not in lost:
            for path in Path(job.hosts[index].environment()["XDG_RUNTIME_DIR"]).glob("holdfast-*/*.json"):
                newest = max(newest, (path.stat().st_mtime, json.loads(path.read_text())["coordinator"]))
    gone = {job.hosts[index].address for index in lost}
    return "" if newest[1].rpartition(":")[0] in gone else newest[1]


def come_back(job: HostJob, index: int, coordinator: str) -> None:
    """Restart a lost host with empty memory, and let it join the job."""
    job.hosts[index].kill()
    job.hosts[index].power_on()
    command = job._command(index)
    position = command.index("run") + 1
    command[position:position] = ["--join", coordinator]
    folder = job.folder / f"host{index}"
    job.processes[index] = job.hosts[index].popen(
        command, env=job._env, cwd=folder, stdout=folder / "run.out", stderr=folder / "run.err"
    )


def options_of(code: str, policy: str, lease_s: float = 5.0, rank_lease_s: float = 4.0) -> list[str]:
    """Options of `holdfast run` for a code."""
    leases = ["--host-lease", str(lease_s), "--lease-min", str(rank_lease_s)]
    return ["--redundancy", f"rs:{code}", "--lost-host", policy, *leases]


def compare(ended: Any, expected: Any) -> list[str]:
    """List the differences from the uninterrupted run."""
    return differences(ended.state(), expected.state())


def start_in_waves(hosts: Hosts, arguments: list[str], options: list[str]) -> HostJob:
    """Start the job on all hosts, a few at a time."""
    job = start_job(hosts, SCRIPT, arguments, options=options, env={"HOLDFAST_TOKEN": SECRET}, on=[])
    for first in range(0, len(hosts), WAVE):
        wave = range(first, min(first + WAVE, len(hosts)))
        for index in wave:
            job.start(index)
        records = [job.folder / f"host{index}" / "events.jsonl" for index in wave]
        with contextlib.suppress(AssertionError):  # some hosts write no events until all have joined
            wait_for(lambda records=records: all(path.exists() for path in records), 4.0)  # type: ignore[misc]
    return job


def lose(job: HostJob, lost: tuple[int, ...]) -> float:
    """Kill these hosts at once and restart them. Returns the seconds until training resumed."""
    before, placement, step = count(job, "recovery"), newest_placement(job), steps_of(job)
    wait_for(lambda: steps_of(job) > step, RECOVER_S, "a step")
    began = time.monotonic()
    for index in lost:
        job.hosts[index].kill()
    coordinator = wait_for(lambda: leader(job, lost), RECOVER_S, "a leader")
    for index in lost:
        come_back(job, index, coordinator)
    wait_for(lambda: count(job, "recovery") > before, RECOVER_S, f"recovery from {lost}")
    seconds = time.monotonic() - began
    # The restarted hosts count as new hosts, so wait for a new placement and its parity.
    wait_for(lambda: newest_placement(job) > placement and is_protected(job), RECOVER_S, f"parity after {lost}")
    return seconds


@dataclass
class Clock:
    """Duration estimates for a job and a failure, used to stay within the time budget."""

    until: float
    job_s: float = JOB_S
    losses: list[float] = field(default_factory=list)

    @property
    def loss_s(self) -> float:
        """The typical time for one combination, until parity is complete again."""
        return statistics.median(self.losses) if self.losses else 20.0

    def has_time(self, *, job: bool) -> bool:
        """Return whether there is time for one more combination, including a new job if `job` is true."""
        return time.monotonic() + self.loss_s + self.job_s * (1.0 if job else 0.4) < self.until


def wait_job(code: str, chosen: list[tuple[int, ...]], step_s: float, expected: Ended, clock: Clock) -> dict[str, Any]:
    """Lose as many of `chosen` as time allows in one job. The hosts return after each failure."""
    k, m = map(int, code.split("+"))
    result: dict[str, Any] = {"code": code, "policy": "wait", "lost": [], "wrong": [], "back_s": [], "whole_s": []}
    began, losing = time.monotonic(), 0.0
    with Hosts(k + m) as hosts:
        hurry = hosts.folder / "hurry"
        steps = ["--steps", str(steps_for(len(chosen))), "--step-seconds", str(step_s), "--hurry", str(hurry)]
        job = start_in_waves(hosts, steps, [*options_of(code, "wait", HOST_LEASE_S, RANK_LEASE_S), "--standbys", "0"])
        try:
            wait_for(lambda: is_protected(job), START_S, "parity")
            for lost in chosen:
                if result["lost"] and not clock.has_time(job=False):
                    break
                started = time.monotonic()
                result["lost"].append(list(lost))
                result["back_s"].append(round(lose(job, lost), 2))
                clock.losses.append(time.monotonic() - started)
                result["whole_s"].append(round(clock.losses[-1], 2))
                losing += clock.losses[-1]
                print(f"{code} lost {lost}: back after {result['back_s'][-1]} s", file=sys.stderr, flush=True)
            hurry.touch()
            ended = job.wait(END_S)
        except AssertionError as error:
            said = [event for event in job.events() if "rank_started" not in event["event"]][-12:]
            result["wrong"].append(f"{str(error)[:1500]}\n{job.tails()[-3000:]}\n{said}")
            job.kill()
            return result
        result["wrong"] += compare(ended, expected) if ended.code == 0 else [f"exit {ended.codes}"]
        recoveries = [one for one in ended.events if one["event"] == "recovery"]
        if len(recoveries) < len(result["lost"]):
            result["wrong"].append(f"{len(recoveries)} recoveries for {len(result['lost'])} losses")
        result["recoveries"] = len(recoveries)
        result["sources"] = sorted({kind for one in recoveries for kind in one["sources"]})
        result["exact"] = all(one["exact"] for one in recoveries)
        result["restore_ms"] = [one["restore_ms"] for one in recoveries]
    clock.job_s = time.monotonic() - began - losing
    result["job_s"] = round(time.monotonic() - began, 1)
    return result


def steps_for(losses: int) -> int:
    """Return the number of steps for a job with that many failures."""
    return STEPS_PER_LOSS * losses + STEPS_MORE


def wait_campaign(code: str, open_: list[tuple[int, ...]], arguments: argparse.Namespace, log: Log) -> None:
    """Run jobs until all combinations in `open_` have been lost or time runs out."""
    clock = log.clock
    with tempfile.TemporaryDirectory() as folder:
        expected: dict[int, Ended] = {}
        while open_ and clock.has_time(job=True):
            chosen, open_ = open_[: arguments.per_job], open_[arguments.per_job :]
            steps = steps_for(len(chosen))
            if steps not in expected:
                place = Path(folder, str(steps))
                expected[steps] = reference(place, SCRIPT, "--steps", str(steps), deadline_s=300.0)
            result = wait_job(code, chosen, arguments.step_seconds, expected[steps], clock)
            open_ = chosen[len(result["lost"]) :] + open_
            log.add(result)
            left = len(open_) * clock.loss_s + -(-len(open_) // arguments.per_job) * clock.job_s
            print(f"{code}: {log.says(code)}; {left / 60:.1f} min to go", file=sys.stderr, flush=True)


def permanent_campaign(code: str, open_: list[tuple[int, ...]], arguments: argparse.Namespace, log: Log) -> None:
    """Run one job for each combination in `open_`. The hosts do not return."""
    k, m = map(int, code.split("+"))
    steps = 400 if arguments.policy == "beyond" else 40
    with tempfile.TemporaryDirectory() as folder:
        expected = None if arguments.policy == "beyond" else reference(Path(folder), SCRIPT, "--steps", str(steps))
        for lost in open_:
            if not log.clock.has_time(job=True):
                return
            began = time.monotonic()
            with Hosts(k + m) as hosts:
                words = ["--steps", str(steps), "--step-seconds", str(arguments.step_seconds)]
                job = start_in_waves(hosts, words, options_of(code, "spread", HOST_LEASE_S, RANK_LEASE_S))
                result = {"code": code, "policy": arguments.policy, "lost": [list(lost)], "wrong": []}
                log.add({**result, **lose_permanently(job, lost, expected)})
            log.clock.job_s = time.monotonic() - began
            print(f"{code}: {log.says(code)}", file=sys.stderr, flush=True)


def lose_permanently(job: HostJob, lost: tuple[int, ...], expected: Ended | None) -> dict[str, Any]:
    """Kill these hosts permanently and check the outcome. If `expected` is None, the job must fail with one line."""
    try:
        wait_for(lambda: is_protected(job) and steps_of(job) > 8, START_S, "parity")
        began = time.monotonic()
        for index in lost:
            job.hosts[index].kill()
        ended = job.wait(END_S, only=set(range(len(job.hosts))) - set(lost))
    except AssertionError as error:
        job.kill()
        return {"wrong": [str(error)[-3000:]]}
    seconds = round(time.monotonic() - began, 2)
    return check_stopped(ended, seconds) if expected is None else check_resumed(ended, expected)


def check_resumed(ended: HostsEnded, expected: Ended) -> dict[str, Any]:
    """Check a job that should have finished bit-identical to the uninterrupted run."""
    good = ended.code == 0
    recoveries = [one for one in ended.events if one["event"] == "recovery"]
    return {
        "wrong": compare(ended, expected) if good else [f"exit {ended.codes} {ended.err[-800:]}"],
        "recoveries": len(recoveries),
        "exact": all(one["exact"] for one in recoveries),
        "back_s": [round(one["total_ms"] / 1e3, 2) for one in recoveries],
        "restore_ms": [one["restore_ms"] for one in recoveries],
        "sources": sorted({kind for one in recoveries for kind in one["sources"]}),
    }


def check_stopped(ended: HostsEnded, seconds: float) -> dict[str, Any]:
    """Check a job that should have failed with one line that names the lost state."""
    lines = {line for text in ended.errs.values() for line in text.splitlines() if "holdfast: error:" in line}
    said = sorted(line for line in lines if "the state of rank" in line)
    wrong = []
    if set(ended.codes.values()) != {1} or len(said) != 1:
        wrong.append(f"exit {ended.codes}, said {sorted(lines)}")
    if any(event["event"] == "recovery" for event in ended.events):
        wrong.append("a generation resumed without the lost state")
    return {"wrong": wrong, "said": said[:1], "back_s": [seconds], "recoveries": 0, "exact": True, "restore_ms": []}


class Log:
    """The results of this campaign's jobs, including those of earlier runs that are resumed."""

    def __init__(self, policy: str, out: Path | None, resume: bool, clock: Clock) -> None:
        self.clock = clock
        self._policy = policy
        self._out = out
        self.results: list[dict[str, Any]] = []
        if out is not None and out.exists():
            if resume:
                self.results = [json.loads(line) for line in out.read_text().splitlines()]
            else:
                out.unlink()

    def add(self, result: dict[str, Any]) -> None:
        """Record a finished job."""
        self.results.append(result)
        print(json.dumps(result), flush=True)
        if self._out is not None:
            with self._out.open("a") as file:
                file.write(json.dumps(result) + "\n")

    def of(self, code: str, *, right: bool) -> list[dict[str, Any]]:
        """Return the jobs of a code that passed, or those that failed."""
        mine = [one for one in self.results if (one["code"], one["policy"]) == (code, self._policy)]
        return [one for one in mine if right == (not one["wrong"])]

    def shown(self, code: str) -> set[tuple[int, ...]]:
        """Return the combinations whose job passed."""
        return {tuple(lost) for one in self.of(code, right=True) for lost in one["lost"]}

    def says(self, code: str) -> str:
        """Summarize the progress for a code."""
        k, m = map(int, code.split("+"))
        whole = len(sets_of(k, m, self._policy))
        return f"{len(self.shown(code))} of {whole} combinations shown, {len(self.of(code, right=False))} jobs wrong"

    def row(self, code: str) -> list[object]:
        """Return the table row of a code."""
        k, m = map(int, code.split("+"))
        right = self.of(code, right=True)
        back = [seconds for one in right for seconds in one["back_s"]]
        restore = [ms for one in right for ms in one["restore_ms"]]
        return [
            code,
            f"{len(self.shown(code))} of {len(sets_of(k, m, self._policy))}",
            len(right),
            len(self.of(code, right=False)),
            sum(one["recoveries"] for one in right),
            all(one["exact"] for one in right),
            format_spread(spread(back, 2)) if back else "",
            format_spread(spread(restore, 0)) if restore else "",
        ]


CAMPAIGNS = {"wait": wait_campaign, "spread": permanent_campaign, "beyond": permanent_campaign}


def main() -> int:
    """Run the campaign. The exit code is 1 if a job failed, and 3 if the time budget ran out."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--codes", default="1+1,2+1,3+1,4+2,6+2")
    parser.add_argument("--policy", choices=tuple(CAMPAIGNS), default="wait")
    parser.add_argument("--sample", type=int, default=0, help="combinations per code (default: all)")
    parser.add_argument("--step-seconds", type=float, default=0.5)
    parser.add_argument("--per-job", type=int, default=8, help="combinations per job with --policy wait (8)")
    parser.add_argument("--out", type=Path, help="write one JSON line per job to this file")
    parser.add_argument("--resume", action="store_true", help="skip the combinations that passed according to --out")
    parser.add_argument("--budget-s", type=float, default=1e9, help="finish within about this many seconds")
    add_output_options(parser)
    arguments = parser.parse_args()
    reason = Hosts.available()
    if reason is not None:
        print(f"not run: {reason}")
        return 2
    report = BenchmarkReport.from_options(arguments, "Host failures")
    log = Log(arguments.policy, arguments.out, arguments.resume, Clock(time.monotonic() + arguments.budget_s))
    codes = arguments.codes.split(",")
    complete = True
    for code in codes:
        k, m = map(int, code.split("+"))
        chosen = sets_of(k, m, arguments.policy)[: arguments.sample or None]
        CAMPAIGNS[arguments.policy](code, [lost for lost in chosen if lost not in log.shown(code)], arguments, log)
        complete &= log.shown(code) >= set(chosen)
        print(f"{code}: {log.says(code)}", flush=True)
    columns = ["code", "combinations", "jobs right", "jobs wrong", "recoveries", "exact", "back s", "restore ms"]
    note = "A combination is shown when its job ended with every tensor torch.equal to the uninterrupted run."
    report.table(columns, [log.row(code) for code in codes], note)
    report.close()
    if any(log.of(code, right=False) for code in codes):
        return 1
    return 0 if complete else 3


if __name__ == "__main__":
    sys.exit(main())
