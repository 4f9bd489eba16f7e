"""Seeded histories of faults on three emulated hosts (needs root), after which protection must come back.

    PYTHONPATH=tests python -m long.protection [--first 0] [--count 42]

The seed selects DDP, FSDP2 or a Trainer's pipeline, and the faults: preemptions of one host or of all, kills of a rank
or a host, and network partitions, each with or without slow parity. Like a scheduler, the campaign starts the command
again on a host that has exited with 75 or was killed. After its last fault, a history must write a periodic checkpoint,
save its last step if it is stopped, and end with the bits of an unbroken run.
"""

import argparse
import contextlib
import json
import random
import signal
import sys
import tempfile
import time
from pathlib import Path

import psutil

from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.proto.exit_codes import AGAIN

from support import jobs
from support.hosts import Hosts, start_job
from support.scripts import paced
from support.waiting import wait_for

KINDS = ("ddp", "fsdp2", "pipeline")
FAULTS = ("preempt_host", "preempt_host", "preempt_all", "kill_rank", "kill_host", "partition")
HOSTS = 3
EVERY = 8
DEADLINE_S = 240.0


def digests(folder: Path) -> list[str]:
    return [(folder / f"digest{rank}").read_text() for rank in range(HOSTS)]


def unbroken(kind: str, folder: Path) -> list[str]:
    """The digests of a run without faults."""
    folder.mkdir()
    (folder / "hurry").touch()
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--standalone", "--nproc-per-node", str(HOSTS)]
    ended = jobs.execute(folder, [*command, paced.__file__, kind, str(folder)])
    assert ended.code == 0, ended.err
    return digests(folder)


class History:
    """One job, its faults, and the scheduler that starts its hosts again."""

    def __init__(self, seed: int, hosts: Hosts) -> None:
        self.chance = random.Random(seed)
        self.kind = KINDS[seed % len(KINDS)]
        self.folder = hosts.folder
        self.faults: list[str] = []
        self._hosts = hosts
        options = ["--experiment", str(self.folder / "run"), "--checkpoint-every", str(EVERY), "--host-lease", "4"]
        options += ["--rdzv-file", str(self.folder / "meeting"), "--standbys", "0"]
        options += self.chance.choice(([], [], ["--snapshot-every", "1"], ["--snapshot-every", "4"]))
        arguments = [self.kind, str(self.folder)]
        secret = {"HOLDFAST_TOKEN": "the secret of this campaign"}
        self.job = start_job(hosts, Path(paced.__file__), arguments, options=options, env=secret, out=False)

    def run(self) -> list[str]:
        """Return the final digests. Raises AssertionError."""
        self._await(lambda: paced.trained(self.folder) > self.chance.randrange(6, 20), "the first steps")
        for _ in range(self.chance.choice((1, 2, 2, 3))):
            self._strike(self.chance.choice(FAULTS), self.chance.randrange(HOSTS), slow=self.chance.random() < 0.5)
            self._await_steps(self.chance.randrange(2, 8))
        before = max(self._saved(), paced.trained(self.folder))
        self._await(lambda: self._saved() > before, f"a checkpoint after step {before}")
        if self.chance.random() < 0.5:
            self._strike("preempt_all", 0, slow=False)
        (self.folder / "hurry").touch()
        self._await(lambda: self._saved() == paced.STEPS, "the last checkpoint", requeues=lambda: not self._is_done())
        self._await(self._is_done, "the digests", requeues=lambda: False)
        self._await(lambda: 0 in self._codes(), "exit code 0", requeues=lambda: False)
        return digests(self.folder)

    def _is_done(self) -> bool:
        return len([path for path in self.folder.glob("digest*") if path.stat().st_size]) == HOSTS

    def _codes(self) -> list[int | None]:
        return [process.poll() for process in self.job.processes.values()]

    def _saved(self) -> int:
        return max(committed_steps(self.folder / "run"), default=0)

    def _await(self, condition, what: str, requeues=lambda: True) -> None:
        def poll() -> bool:
            for index, code in enumerate(self._codes()):
                assert code in (None, 0, AGAIN, -signal.SIGKILL), f"host {index} has exited with {code}"
                if code and requeues():
                    self.job.restart(index)
            return condition()

        wait_for(poll, DEADLINE_S, what, pause_s=0.05)

    def _await_steps(self, count: int) -> None:
        """Repeated steps count too. The first two may have been under way."""
        log = self.folder / "steps0"
        lines = len(log.read_text().split())
        self._await(lambda: len(log.read_text().split()) >= lines + count + 2, f"{count} steps")

    def _processes(self, host: int, word: str) -> list[psutil.Process]:
        found = []
        for pid in self._hosts[host].pids():
            with contextlib.suppress(psutil.Error):
                if word in " ".join((process := psutil.Process(pid)).cmdline()):
                    found.append(process)
        return found

    def _strike(self, fault: str, host: int, *, slow: bool) -> None:
        """With `slow`, the host's parity service is paused from a few steps before the fault until after it."""
        self.faults.append(f"{fault} {host}" + " with slow parity" * slow)
        services = self._processes(host, "holdfast.ckpt.parity") if slow else []
        _send(services, signal.SIGSTOP)
        if slow:
            self._await_steps(2)
        getattr(self, f"_{fault}")(host)
        _send(services, signal.SIGCONT)

    def _preempt_host(self, host: int) -> None:
        self.job.processes[host].terminate()
        self.job.processes[host].wait(DEADLINE_S)

    def _preempt_all(self, _: int) -> None:
        for process in self.job.processes.values():
            process.terminate()
        for process in self.job.processes.values():
            process.wait(DEADLINE_S)
        trained = paced.trained(self.folder)
        assert self._saved() >= trained, f"a stop after step {trained} has saved step {self._saved()}"

    def _kill_rank(self, _: int) -> None:
        started = {event["rank"]: event["pid"] for event in self.job.events() if event["event"] == "rank_started"}
        pid = started[self.chance.randrange(HOSTS)]
        if any(pid in host.pids() for host in self._hosts):
            _send([psutil.Process(pid)], signal.SIGKILL)

    def _kill_host(self, host: int) -> None:
        self._hosts[host].kill()

    def _partition(self, host: int) -> None:
        self._hosts[host].cut()
        time.sleep(self.chance.choice((1.0, 6.0)))  # shorter and longer than a host's lease
        self._hosts[host].join()


def _send(processes: list[psutil.Process], number: signal.Signals) -> None:
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.send_signal(number)


def play(seed: int, expected: list[str], folder: Path) -> dict[str, object]:
    """Run one history, and describe it. `wrong` is empty if it has passed."""
    began = time.monotonic()
    with Hosts(HOSTS, folder=folder, names="all") as hosts:
        history = History(seed, hosts)
        try:
            wrong = "" if history.run() == expected else "the final state differs from the unbroken run's"
        except AssertionError as error:
            wrong = str(error)
            print(history.job.tails(), file=sys.stderr)
        finally:
            history.job.kill()
        recoveries = [event for event in history.job.events() if event["event"] == "recovery"]
    sources = sorted({kind for recovery in recoveries for kind in recovery["sources"]})
    seconds = round(time.monotonic() - began)
    return {
        "seed": seed,
        "kind": history.kind,
        "faults": history.faults,
        "sources": sources,
        "s": seconds,
        "wrong": wrong,
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--count", type=int, default=42)
    parser.add_argument("--out", type=Path, help="keep the jobs' folders here")
    arguments = parser.parse_args()
    if reason := Hosts.available():
        print(f"not run: {reason}")
        return 2
    failed = 0
    expected: dict[str, list[str]] = {}
    with tempfile.TemporaryDirectory() as scratch:
        for seed in range(arguments.first, arguments.first + arguments.count):
            if (kind := KINDS[seed % len(KINDS)]) not in expected:
                expected[kind] = unbroken(kind, Path(scratch, kind))
            result = play(seed, expected[kind], Path(arguments.out or scratch, f"seed{seed}"))
            failed += bool(result["wrong"])
            print(json.dumps(result), flush=True)
    print(f"{arguments.count - failed} of {arguments.count} histories passed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
