"""An old job must be as safe and as fast as a young one. It compares timings, so run it on an idle machine.

    PYTHONPATH=tests python -m long.age [--steps 100000] [--apis transformers,trainer] [--folder DIR]

A tiny job (support/scripts/aging.py) runs on three hosts with a shuffled stream, a log entry in every step and
`--snapshot-every auto`. It loses a rank and then a host near its start, and again near its end. A spare replaces each
host. The job must end with the weights and the log of an unbroken run. Its late steps and recoveries may take 1.2
times as long as its early ones, and its memory may grow only with the script's log.
"""

from __future__ import annotations

import argparse
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import psutil

from support.loopback import LoopbackJob

SCRIPT = Path(__file__).resolve().parents[1] / "support" / "scripts" / "aging.py"
HOSTS = 3
KEPT_HOSTS = 2
"""The hosts of the first ranks are never lost, so their memory and descriptors show the job's age."""
SLOWDOWN_MAX = 1.2
SILENCE_S = 300.0
BUSY_PERCENT = 10
LOG_COPIES = 2
"""The script's own log, and as much again for its compressed copies in snapshots, records and parity."""
NOISE_BYTES = 16 << 20
"""For each host: what allocators retain."""
NOISE_DESCRIPTORS = 8
"""For each host: pooled connections and spare buffers."""


@dataclass(frozen=True)
class Measured:
    """A job at one age."""

    seconds: dict[str, float]
    memory_bytes: int
    descriptors: int


class AgingJob(LoopbackJob):
    """The job that loses ranks and hosts."""

    def __init__(self, folder: Path, api: str, steps: int) -> None:
        super().__init__(folder, HOSTS)
        self._command = [*(["--protect"] if api == "transformers" else []), str(SCRIPT), api, str(steps), str(folder)]

    def add_host(self) -> None:
        meeting = ["--nnodes", str(HOSTS), "--rdzv-file", str(self.folder / "meet"), "--local-addr", "127.0.0.1"]
        options = ["--snapshot-every", "auto", "--max-restarts", "8", "--host-lease", "10"]
        self.start(len(self.agents), *meeting, *options, *self._command, meet=False)

    def live_hosts(self) -> list[int]:
        return [host for host, agent in self.agents.items() if agent.poll() is None]

    def progress(self, rank: int, tail_bytes: int = 200) -> list[tuple[int, float, int]]:
        """The rank's newest reports as (step, time, pid)."""
        with (self.folder / f"progress-{rank}").open("a+b") as file:
            file.seek(max(0, file.tell() - tail_bytes))
            rows = [line.split() for line in file.read().split(b"\n")[1:-1]]
        return [(int(step), float(when), int(pid)) for step, when, pid in rows] or [(0, 0.0, 0)]

    def until(self, condition: Callable[[], object]) -> None:
        """Wait for as long as the job makes progress."""
        began = time.monotonic()
        while not condition():
            silent_s = time.monotonic() - max(began, self.progress(0)[-1][1])
            assert self.live_hosts() or condition(), self.output()[-6000:]
            assert silent_s < SILENCE_S, self.output()[-6000:]
            time.sleep(0.25)

    def settle_at(self, step: int) -> None:
        """Wait for a pause, and for standbys and spares to finish starting, which would slow what is measured next."""
        self.until(lambda: all(self.progress(rank)[-1][0] == step for rank in range(HOSTS)))

        def is_idle() -> bool:
            processes = [process for host in self.live_hosts() for process in self.processes(host, "host")]
            try:
                for process in processes:
                    process.cpu_percent()
                time.sleep(1.5)
                return all(process.cpu_percent() < BUSY_PERCENT for process in processes)
            except psutil.NoSuchProcess:
                return False

        self.until(is_idle)

    def host_of(self, rank: int) -> list[psutil.Process]:
        """The processes on the rank's host."""
        own = psutil.Process(self.progress(rank)[-1][2])
        found = next(found for host in self.live_hosts() if own in (found := self.processes(host, "host")))
        return [process for process in found if process.status() != psutil.STATUS_ZOMBIE]

    def release(self, step: int) -> None:
        (self.folder / f"pause-{step}").unlink()

    def lose(self, what: str, step: int) -> float:
        """Kill the last rank or its host at `step`, and return the seconds until the next step is committed."""
        self.settle_at(step)
        victims = [psutil.Process(self.progress(HOSTS - 1)[-1][2])]
        if what == "host":
            victims = self.host_of(HOSTS - 1)
        count = len(self.events("recovery"))
        killed = time.time()
        self.send(victims, signal.SIGKILL)
        self.release(step)
        self.until(lambda: len(self.events("recovery")) > count)
        recovery = self.events("recovery")[count]
        seconds = recovery["time"] - recovery.get("verify_ms", 0) / 1e3 - killed
        spans = {name: round(value) for name, value in recovery.items() if name.endswith("_ms")}
        print(f"  lost a {what} at step {step}, resumed from {recovery['resume_step']}: {seconds:.2f} s {spans}")
        assert recovery["exact"], recovery
        return float(seconds)

    def measure(self, pauses: list[int]) -> Measured:
        """Time the steps between the first two pauses, and lose a rank at the second and a host at the third."""
        first, second, third, fourth = pauses
        self.settle_at(first)
        self.release(first)
        self.settle_at(second)
        times = [when for step, when, _ in self.progress(0, 1 << 16) if first < step <= second]
        step_s = statistics.median(after - before for before, after in pairwise(times)) / 10
        seconds = {"step": step_s, "rank loss": self.lose("rank", second), "host loss": self.lose("host", third)}
        # The first recoveries create a few things that later ones reuse, such as buffers for the shares of replicas.
        self.settle_at(fourth)
        processes = [process for rank in range(KEPT_HOSTS) for process in self.host_of(rank)]
        memory_bytes = sum(map(own_bytes, processes))
        counts = [(" ".join(process.cmdline())[:44].strip(), process.num_fds()) for process in processes]
        print(f"  descriptors at step {fourth}: {counts}")
        descriptors = sum(count for _, count in counts)
        self.release(fourth)
        return Measured(seconds, memory_bytes, descriptors)


def own_bytes(process: psutil.Process) -> int:
    """The process's share of anonymous and shared memory. Libraries are left out, since other programs share them."""
    return sum(region.pss if "memfd:" in region.path else region.anonymous for region in process.memory_maps())


def digests(folder: Path) -> set[str]:
    return {path.read_text() for path in folder.glob("digest-*")}


def unbroken(folder: Path, api: str, steps: int) -> set[str]:
    """The digests of a run without failures. A Trainer has the same bits on one rank, which is faster."""
    folder.mkdir(parents=True)
    ranks = ["--nproc-per-node", "1"] if api == "trainer" else ["--nproc-per-node", str(HOSTS), "--protect"]
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--standalone", "--snapshot-every", "auto", *ranks]
    command += [str(SCRIPT), api, str(steps), str(folder)]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=SILENCE_S + steps / 5)
    assert ended.returncode == 0, ended.stderr[-6000:]
    assert len(digests(folder)) == 2
    return digests(folder)


def check(folder: Path, api: str, steps: int) -> bool:
    """Run one API, print each claim with its figures, and return whether all hold."""
    unit = min(100, steps // 300 * 10)
    early = [2 * unit, 10 * unit, 12 * unit, 14 * unit]
    late = [steps // 10 * 10 - count * unit for count in (15, 7, 5, 3)]
    folder.mkdir(parents=True)
    for step in (*early, *late):
        (folder / f"pause-{step}").touch()
    print(f"{api}: {steps:,} steps")
    with AgingJob(folder, api, steps) as job:
        for _ in range(HOSTS + 1):
            job.add_host()
        young = job.measure(early)
        job.add_host()
        old = job.measure(late)
        hosts = job.live_hosts()
        job.until(lambda: not job.live_hosts())
        assert job.wait(hosts, SILENCE_S) == [0] * HOSTS, job.output()[-6000:]
        claims = {"four recoveries": len(job.events("recovery")) == 4}
    for name, early_s in young.seconds.items():
        late_s = old.seconds[name]
        claims[f"{name}: {early_s * 1e3:,.1f} ms, then {late_s * 1e3:,.1f} ms"] = late_s <= SLOWDOWN_MAX * early_s
    log_bytes = KEPT_HOSTS * (late[1] - early[1]) * int((folder / "entry-bytes").read_text())
    grown_bytes = old.memory_bytes - young.memory_bytes
    memory = f"memory: {grown_bytes / 1e6:+.0f} MB, with {log_bytes / 1e6:.0f} MB more in the script's logs"
    claims[memory] = grown_bytes <= LOG_COPIES * log_bytes + KEPT_HOSTS * NOISE_BYTES
    opened = old.descriptors - young.descriptors
    claims[f"descriptors: {young.descriptors}, then {old.descriptors}"] = opened <= KEPT_HOSTS * NOISE_DESCRIPTORS
    for claim, holds in claims.items():
        print(f"  {'ok' if holds else 'FAILED':6} {claim}")
    is_same = digests(folder) == unbroken(folder / "unbroken", api, steps)
    print(f"  {'ok' if is_same else 'FAILED':6} the weights and the log of an unbroken run")
    return is_same and all(claims.values())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=100_000, help="at least 300")
    parser.add_argument("--apis", default="transformers,trainer")
    parser.add_argument("--folder", type=Path, help="keep the jobs' files in this new folder")
    arguments = parser.parse_args()
    if arguments.steps < 300 or not set(arguments.apis.split(",")) <= {"transformers", "trainer"}:
        parser.error("--steps must be at least 300, and the APIs are transformers and trainer")
    sys.stdout.reconfigure(line_buffering=True)
    with tempfile.TemporaryDirectory() as scratch:
        folder = (arguments.folder or Path(scratch)).absolute()
        results = [check(folder / api, api, arguments.steps) for api in arguments.apis.split(",")]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
