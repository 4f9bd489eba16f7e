"""A job of several hosts on the loopback interface, one `holdfast run` each. Needs no namespaces."""

import contextlib
import json
import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil

from support import warm

MODULES = {
    "coordinator": "holdfast.launcher.coordinator",
    "manager": "holdfast.ckpt.memory.manager",
    "protector": "holdfast.ckpt.parity",
    "saver": "holdfast.ckpt.saver",
    "zygote": "zygote",
}


class LoopbackJob:
    """A context manager that kills all processes of the job on exit."""

    def __init__(self, folder: Path, hosts: int) -> None:
        self.folder, self.hosts, self.name = folder, hosts, f"loopback-{secrets.token_hex(4)}"
        self.agents: dict[int, warm.Popen] = {}
        self._signalled: list[psutil.Process] = []
        self._reserved = socket.socket()  # bound and not listening: only the first host's store can share the port
        self._reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self._reserved.bind(("127.0.0.1", 0))

    @property
    def port(self) -> int:
        """The port of the rendezvous."""
        return int(self._reserved.getsockname()[1])

    def start(self, host: int, *arguments: str, meet: bool = True, variables: Mapping[str, str] | None = None) -> None:
        """Start a host. Without `meet`, it gets none of the options that name the job and its rendezvous."""
        own = self.folder / f"host{host}"
        own.mkdir(parents=True, exist_ok=True)
        place = ["--nnodes", str(self.hosts), "--node-rank", str(host), "--master-addr", "127.0.0.1"]
        place += ["--master-port", str(self.port), "--job-id", self.name]
        command = [sys.executable, "-m", "holdfast.launcher.cli", "run", *(place if meet else ())]
        command += ["--events", str(own / "events.jsonl")]
        env = {"OMP_NUM_THREADS": "1", "PYTHONSAFEPATH": "1", "XDG_RUNTIME_DIR": str(own), "TMPDIR": str(own)}
        env |= variables or {}
        with (own / "output").open("wb") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            self.agents[host] = warm.Popen(
                [*command, *arguments], cwd=own, env={**os.environ, **env}, start_new_session=True, **streams
            )

    def output(self, host: int | None = None) -> str:
        hosts = self.agents if host is None else [host]
        return "\n".join((self.folder / f"host{one}" / "output").read_text(errors="replace") for one in hosts)

    def log(self) -> list[dict[str, Any]]:
        """All events of all hosts, in order."""
        found = []
        for path in self.folder.glob("host*/events.jsonl"):
            found += [json.loads(line) for line in path.read_text().split("\n")[:-1]]
        return sorted(found, key=lambda event: event["monotonic_ns"])

    def events(self, name: str) -> list[dict[str, Any]]:
        return [event for event in self.log() if event["event"] == name]

    def processes(self, host: int, what: str) -> list[psutil.Process]:
        """The host's processes. `what` is "host" for all of them, "agent", or a key of MODULES."""
        with contextlib.suppress(psutil.Error):
            agent = psutil.Process(self.agents[host].pid)
            if what in ("host", "agent"):
                return [agent, *(agent.children(recursive=True) if what == "host" else ())]
            return [child for child in agent.children() if MODULES[what] in " ".join(child.cmdline()[:4])][:1]
        return []

    def send(self, processes: Sequence[psutil.Process], number: signal.Signals) -> None:
        """Signal the processes. All are stopped first, so that none can observe another's exit."""
        self._signalled += processes
        for one in (signal.SIGSTOP, number):
            for process in processes:
                with contextlib.suppress(psutil.Error):
                    process.send_signal(one)

    def wait(self, hosts: Sequence[int], deadline_s: float) -> list[int]:
        try:
            return [self.agents[host].wait(deadline_s) for host in hosts]
        except subprocess.TimeoutExpired:
            raise AssertionError(f"the job did not exit within {deadline_s:.0f} s\n{self.output()[-6000:]}") from None

    def __enter__(self) -> LoopbackJob:
        return self

    def __exit__(self, *_: object) -> None:
        running = [host for host, agent in self.agents.items() if agent.poll() is None]
        self.send([*self._signalled, *(p for host in running for p in self.processes(host, "host"))], signal.SIGKILL)
        for agent in self.agents.values():
            agent.wait()
        self._reserved.close()
        for left in Path("/dev/shm").glob(f"holdfast*{self.name}*"):
            shutil.rmtree(left, ignore_errors=True)
