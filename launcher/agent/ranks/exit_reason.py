"""Why a rank ended, where its exit code does not say: the exception that it raised; or the kernel, short of memory.

    rank ── {"what", "where", "trace"} ──▶ Raised.heard() ──▶ the rank's own log, if torchrun gave it one; else stderr
    memory.events (cgroup v2) | memory.oom_control (v1) of our own group, else /proc/vmstat ──▶ OomKills.one_more()

The same error of several ranks, or of a replacement, is shown once. A SIGKILL does not say who sent it, but the kernel
counts before it kills, so a death that is seen is counted. Not here: what becomes of the rank.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from ...processes import tell

OUT_OF_MEMORY: Final = "killed by the kernel: out of memory"
_COUNT: Final = re.compile(r"^oom_kill (\d+)$", re.MULTILINE)


class Raised:
    """What the ranks of this host said."""

    def __init__(self) -> None:
        self._shown: set[tuple[str | int, str]] = set()  # log or rank, and where
        self._last: dict[int, str] = {}

    def heard(self, rank: int, message: Mapping[str, Any], log: str) -> None:
        """A rank is about to end by this. `log`: the file of its errors, or nothing."""
        where, trace = str(message["where"]), str(message["trace"])
        self._last[rank] = where
        if self._is_new(log, where):
            # A full disk, or a closed stderr: the line below still says what it was.
            with (
                contextlib.suppress(OSError, ValueError),
                Path(log).open("a") if log else contextlib.nullcontext(sys.stderr) as file,
            ):
                file.write(trace)
        if self._is_new(rank, where):
            tell(f"rank {rank}: {message['what']}")

    def take(self, rank: int) -> str:
        """Where the process that has just ended raised what ended it; empty: it did not say."""
        return self._last.pop(rank, "")

    def _is_new(self, whose: str | int, where: str) -> bool:
        new = (whose, where) not in self._shown
        self._shown.add((whose, where))
        return new


class OomKills:
    """Counts them from now on. `root` is that of the file system."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._files = list(_files(root))
        self._known = self._count()

    def one_more(self) -> bool:
        """Whether there was one that nobody was told of yet; it is then."""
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
    """Where the count may be, the narrowest first."""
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
    yield mounted / "memory.events"  # in a container the path is that of the host
    yield mounted / "memory/memory.oom_control"
    yield root / "proc/vmstat"
