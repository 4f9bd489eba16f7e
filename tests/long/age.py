"""An old job must be as safe and as fast as a young one. It compares timings, so run it on an idle machine.

    PYTHONPATH=tests python -m long.age [--steps 100000] [--entries N] [--apis transformers,trainer] [--folder DIR]

A tiny job (support/scripts/aging.py) runs on three hosts with a shuffled stream, a log entry in every step and
`--snapshot-every auto`. It loses a rank and then a host near its start, and again near its end. A spare replaces each
host. The job must end with the weights and the log of an unbroken run. Its late steps and recoveries may take 1.2
times as long as the early ones of a second job, with which it takes turns. Its memory may grow only with the script's
log. A shorter run reaches the log of a long one with --entries.
"""

import argparse
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import psutil

from support.loopback import LoopbackJob

SCRIPT = Path(__file__).resolve().parents[1] / "support" / "scripts" / "aging.py"
HOSTS = 3
BLOCKS = 10
"""Two jobs take this many turns of BLOCK_STEPS steps."""
BLOCK_STEPS = 20
LOSSES = ("rank", "host", "rank", "rank")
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

    memory_bytes: int
    descriptors: int


class AgingJob(LoopbackJob):
    """The job that loses ranks and hosts."""

    def __init__(self, folder: Path, script: list[str], pauses: list[int]) -> None:
        super().__init__(folder, HOSTS)
        self._command = [*(["--protect"] if "transformers" in script else []), *script, str(folder)]
        self._pauses = list(pauses)
        folder.mkdir(parents=True)
        for step in pauses:
            (folder / f"pause-{step}").touch()

    def add_host(self) -> None:
        meeting = ["--nnodes", str(HOSTS), "--rdzv-file", str(self.folder / "meet"), "--local-addr", "127.0.0.1"]
        options = ["--snapshot-every", "auto", "--max-restarts", "20", "--host-lease", "10"]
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

    def await_pause(self) -> None:
        self.until(lambda: all(self.progress(rank)[-1][0] == self._pauses[0] for rank in range(HOSTS)))

    def settle(self) -> None:
        """Wait for a pause, and for standbys and spares to finish starting, which would slow what is measured next."""
        self.await_pause()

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

    def release(self) -> int:
        """Let the job run to its next pause. Returns the step of the present one."""
        step = self._pauses.pop(0)
        (self.folder / f"pause-{step}").unlink()
        return step

    def time_steps(self) -> float:
        """Run to the next pause, and return the seconds of a step."""
        began = time.monotonic()
        first = self.release()
        self.await_pause()
        last, ended, _ = self.progress(0)[-1]
        return (ended - began) / (last - first)

    def lose(self, what: str) -> float:
        """Kill the last rank or its host, and return the seconds until the next step is committed."""
        victims = [psutil.Process(self.progress(HOSTS - 1)[-1][2])]
        if what == "host":
            victims = self.host_of(HOSTS - 1)
        count = len(self.events("recovery"))
        killed = time.time()
        self.send(victims, signal.SIGKILL)
        step = self.release()
        self.until(lambda: len(self.events("recovery")) > count)
        recovery = self.events("recovery")[count]
        seconds = recovery["time"] - recovery.get("verify_ms", 0) / 1e3 - killed
        spans = {name: round(value) for name, value in recovery.items() if name.endswith("_ms")}
        print(f"  lost a {what} at step {step}, resumed from {recovery['resume_step']}: {seconds:.2f} s {spans}")
        assert recovery["exact"], recovery
        self.settle()
        return float(seconds)

    def measure(self) -> Measured:
        processes = [process for rank in range(KEPT_HOSTS) for process in self.host_of(rank)]
        return Measured(sum(map(own_bytes, processes)), sum(process.num_fds() for process in processes))

    def begin(self) -> None:
        for _ in range(HOSTS + 1):
            self.add_host()
        self.settle()


def pauses_from(step: int, turns: int) -> list[int]:
    return [step + BLOCK_STEPS * turn for turn in range(turns + 1)]


def compare_speed(young: AgingJob, old: AgingJob) -> dict[str, bool]:
    """Time both jobs' steps and recoveries in turns."""
    times = {"step": [(young.time_steps(), old.time_steps()) for _ in range(BLOCKS)]}
    for what in LOSSES:
        times.setdefault(f"{what} loss", []).append((young.lose(what), old.lose(what)))
    claims = {}
    for name, pairs in times.items():
        ratios = sorted(late / early for early, late in pairs)
        ratio = statistics.median(ratios)
        early_ms = 1e3 * statistics.median(early for early, _ in pairs)
        spread = f"{ratios[0]:.2f}-{ratios[-1]:.2f}"
        claims[f"{name}: {early_ms:,.1f} ms, later {ratio:.2f} ({spread}) of that"] = ratio <= SLOWDOWN_MAX
    return claims


def own_bytes(process: psutil.Process) -> int:
    """The process's share of anonymous and shared memory. Libraries are left out, since other programs share them."""
    rows = map(str.split, Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines())
    return sum(int(row[1]) << 10 for row in rows if row[0] in ("Pss_Anon:", "Pss_Shmem:"))


def results(folder: Path) -> set[str]:
    return {path.read_text() for path in folder.glob("result-*")}


def unbroken(folder: Path, script: list[str], steps: int) -> set[str]:
    """The results of a run without failures: under torchrun, or for a Trainer on one rank, which has the same bits."""
    folder.mkdir(parents=True)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(HOSTS)]
    if "trainer" in script:
        command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--standalone", "--snapshot-every", "auto"]
    command += [*script, str(folder)]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=SILENCE_S + steps / 5)
    assert ended.returncode == 0, ended.stderr[-6000:]
    assert len(results(folder)) == 2
    return results(folder)


def check(folder: Path, api: str, steps: int, entries: int) -> bool:
    """Run one API, print each claim with its figures, and return whether all hold."""
    script = [str(SCRIPT), api, str(steps), str(entries)]
    margin = min(1000, steps // 50 * 10)
    turns = BLOCKS + len(LOSSES)
    early = pauses_from(margin, 2)
    late = pauses_from(steps // 10 * 10 - margin, turns)
    print(f"{api}: {steps:,} steps")
    with AgingJob(folder, script, early + late) as job:
        job.begin()
        job.lose("rank")
        job.lose("host")
        young = job.measure()  # The first recoveries create a few things that later ones reuse.
        job.add_host()
        job.release()
        job.settle()
        with AgingJob(folder / "young", script, pauses_from(200, turns)) as second:
            second.begin()
            claims = compare_speed(second, job)
        old = job.measure()
        hosts = job.live_hosts()
        job.release()
        job.until(lambda: not job.live_hosts())
        assert job.wait(hosts, SILENCE_S) == [0] * HOSTS, job.output()[-6000:]
        claims["one recovery for each loss"] = len(job.events("recovery")) == 2 + len(LOSSES)
    log_bytes = KEPT_HOSTS * (late[-1] - early[-1] + entries) * int((folder / "entry-bytes").read_text())
    grown_bytes = old.memory_bytes - young.memory_bytes
    memory = f"memory: {grown_bytes / 1e6:+.0f} MB, with {log_bytes / 1e6:.0f} MB more in the script's logs"
    claims[memory] = grown_bytes <= LOG_COPIES * log_bytes + KEPT_HOSTS * NOISE_BYTES
    opened = old.descriptors - young.descriptors
    claims[f"descriptors: {young.descriptors}, then {old.descriptors}"] = opened <= KEPT_HOSTS * NOISE_DESCRIPTORS
    for claim, holds in claims.items():
        print(f"  {'ok' if holds else 'FAILED':6} {claim}")
    is_same = results(folder) == unbroken(folder / "unbroken", script, steps)
    print(f"  {'ok' if is_same else 'FAILED':6} the weights and the log of an unbroken run")
    return is_same and all(claims.values())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=100_000, help="at least 2000")
    parser.add_argument("--entries", type=int, default=0, help="further log entries, added in the middle of the run")
    parser.add_argument("--apis", default="transformers,trainer")
    parser.add_argument("--folder", type=Path, help="keep the jobs' files in this new folder")
    arguments = parser.parse_args()
    if arguments.steps < 2000 or not set(arguments.apis.split(",")) <= {"transformers", "trainer"}:
        parser.error("--steps must be at least 2000, and the APIs are transformers and trainer")
    sys.stdout.reconfigure(line_buffering=True)
    with tempfile.TemporaryDirectory() as scratch:
        folder = (arguments.folder or Path(scratch)).absolute()
        results = [check(folder / api, api, arguments.steps, arguments.entries) for api in arguments.apis.split(",")]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
