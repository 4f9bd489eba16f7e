"""Recognizes the files that describe a process, such as its pid or port. Their earlier versions are out of date.

A wrong answer loses nothing, because the caller retains the version that it replaces.
"""

import contextlib
import glob
import os
import re
import socket
from collections.abc import Iterator, Set
from pathlib import Path
from typing import Final

LIMIT_BYTES: Final = 1 << 16
"""A longer file is not taken for the description of a process."""
_WORD: Final = re.compile(r"([\w.-]+)")


def children(process: str) -> Iterator[str]:
    """The pids of a process's children."""
    for listing in glob.glob(f"/proc/{process}/task/*/children"):
        with contextlib.suppress(OSError):
            yield from Path(listing).read_text().split()


def identifiers() -> set[str]:
    """The host's name, and the pids and TCP ports of this process and its children."""
    pids = {str(os.getpid()), *children("self")}
    opened = set()
    for link in (link for pid in pids for link in glob.glob(f"/proc/{pid}/fd/*")):
        with contextlib.suppress(OSError):
            opened.add(os.readlink(link))
    found = {*pids, socket.gethostname(), os.environ.get("MASTER_PORT", "")}
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(OSError):
            rows = map(str.split, Path("/proc/net", table).read_text().splitlines())
            found.update(str(int(row[1].partition(":")[2], 16)) for row in rows if f"socket:[{row[9]}]" in opened)
    return found - {""}


def words(text: str) -> set[str]:
    """The names and numbers in a text."""
    return set(_WORD.findall(text))


def short_text(path: str | Path) -> str | None:
    """The content of a short text file. None for anything else."""
    with contextlib.suppress(OSError, ValueError):
        if os.path.isfile(path) and os.path.getsize(path) <= LIMIT_BYTES:
            return Path(path).read_text(encoding="utf-8")
    return None


def is_update(old: str, new: str, *, own: Set[str], independent: bool) -> bool:
    """Whether `new` is the text `old` with the values of another process.

    Args:
        old: What an earlier setup wrote.
        new: What this setup wrote.
        own: The words that identify this process.
        independent: The setup had read nothing that the job has changed, so `new` is no backup and no counter.
    """
    before = _WORD.split(old)
    after = _WORD.split(new)
    if before[::2] != after[::2]:
        return False
    changed = {word for word, earlier in zip(after, before, strict=True) if word != earlier}
    return not changed.isdisjoint(own) or (independent and all(re.search(r"\d", word) for word in changed))
