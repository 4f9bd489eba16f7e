"""Finds out why a rank exited when its exit code does not show it: an exception, or the kernel's OOM killer.

    rank ── {"what", "where", "trace"} ──▶ Raised.record() ──▶ the rank's log if torchrun gave it one, otherwise stderr
    memory.events (cgroup v2), memory.oom_control (v1) or /proc/vmstat ──▶ OomKills.one_more()

An error that several ranks or a replacement repeat is shown once. A SIGKILL does not identify its sender, but the
kernel counts an OOM kill before it sends the signal, so the count is up to date when the death is noticed.
"""

import contextlib
import re
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from holdfast.proto.log import job_log, print_verbatim
from holdfast.proto.slow_storage import StorageQueue

OUT_OF_MEMORY: Final = "killed by the kernel: out of memory"
_COUNT: Final = re.compile(r"^oom_kill (\d+)$", re.MULTILINE)


class Raised:
    """The exceptions that this host's ranks have reported."""

    def __init__(self) -> None:
        self._shown: set[tuple[object, str]] = set()  # (log file, or rank and step; the exception's identity)
        self._last: dict[int, str] = {}
        self._messages: dict[int, str] = {}
        self._of_device: set[str] = set()
        self._writes = StorageQueue()

    def record(
        self, rank: int, message: Mapping[str, Any], log: str, *, step: int = 0, shown_elsewhere: bool = False
    ) -> None:
        """Log the exception with which a rank is about to exit. `log` is its stderr file, or empty.

        With `shown_elsewhere`, the traceback is left out of stderr, because the rank's previous host has printed it.
        An error that returns after another `step` gets its line again, but no second traceback.
        """
        where, trace = str(message["where"]), str(message["trace"])
        self._last[rank] = where
        self._messages[rank] = str(message["what"]).partition(": ")[2]
        if message.get("device"):
            self._of_device.add(where)
        if self._is_new(log, f"{where} from {message.get('origin')}"):
            if log:
                self._writes.submit(partial(_append, log, trace), len(trace))
            elif not shown_elsewhere:
                print_verbatim(trace)
        if self._is_new((rank, step), where):
            job_log.warning(f"rank {rank}: {message['what']}")

    def describe(self, rank: int) -> str:
        """What `take` will return, with the exception's message."""
        return f"{self._last[rank]}: {self._messages[rank]}".removesuffix(": ") if rank in self._last else ""

    def take(self, rank: int) -> str:
        """Where the process that just exited raised its fatal exception, or an empty string if it reported none."""
        return self._last.pop(rank, "")

    def blames_device(self, rank: int) -> bool:
        """Whether the device may have caused the exception that `take` will return."""
        return self._last.get(rank) in self._of_device

    def is_device_error(self, where: str) -> bool:
        """Whether the device may have caused the exception that `take` has returned."""
        return where in self._of_device

    def _is_new(self, target: object, identity: str) -> bool:
        new = (target, identity) not in self._shown
        self._shown.add((target, identity))
        return new


def _append(log: str, trace: str) -> None:
    # If the disk is full, the job's log still names the exception.
    with contextlib.suppress(OSError, ValueError), Path(log).open("a") as file:
        file.write(trace)


class OomKills:
    """Counts the OOM kills since its creation. `root` is the root of the file system."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._files = list(_files(root))
        self._known = self._count()

    def one_more(self) -> bool:
        """Whether there is an OOM kill that has not been reported yet. Each kill is reported once."""
        more = self._count() > self._known
        self._known += more
        return more

    def _count(self) -> int:
        for file in self._files:
            with contextlib.suppress(OSError):
                if found := _COUNT.search(file.read_text()):
                    return int(found[1])
        return 0


def _files(root: Path) -> Iterator[Path]:
    """The files that may hold the count, from the narrowest scope to the widest."""
    try:
        groups = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        groups = []
    mounted = root / "sys/fs/cgroup"
    for line in groups:
        _, controllers, path = line.split(":", 2)
        if not controllers:
            yield mounted / path.lstrip("/") / "memory.events"
        elif "memory" in controllers.split(","):
            yield mounted / "memory" / path.lstrip("/") / "memory.oom_control"
    yield mounted / "memory.events"  # in a container, the path above is the host's
    yield mounted / "memory/memory.oom_control"
    yield root / "proc/vmstat"
