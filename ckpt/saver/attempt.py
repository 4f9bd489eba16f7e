"""An attempt of several hosts to write one checkpoint: a hidden folder beside it, in which each tells what others need.

    runs/.step-00000010.tmp-RUN-ID@HOST/    made by the host that leads, and removed by it, whatever came of it
      HOST.held-N       which steps of which slots this host has whole; again when that changes    every host
      HOST.choice       the step, and on which host each slot's share is copied                    the leader
      HOST.shares       what it has copied, without the bytes                                      who was chosen
      HOST.part/        what it has written, durable
      HOST.beat-N       instead of N-1, every second, for as long as it is at work
      HOST.failed-WHY   a name alone: it fits on a disk that is full
      checkpoint/       the leader's, from all parts: committed by renaming it to runs/step-00000010

RUN stands for the run of the job and HOST for one process of a saver, so nothing of an earlier run, or of a saver that
was started again, is taken for part of this. Needs neither locks nor equal clocks: a name appears by rename, with all
of its content, and never gets another one; every look lists the folder anew; silence is measured by the clock of who
waits. Decides nothing (parts.py), and writes no payload (multihost.py). Invariant: nobody waits for a host that does
not beat for longer than SILENT_S, nor for an attempt that was removed.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re
import threading
import time
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Any, Final, Self

from holdfast.proto.errors import HoldfastError, PeerLost, SnapshotIncomplete

from ..universal.disk import Disk, explained
from ..universal.retention import leftovers
from .step_selection import Holdings, name_of

BEAT_S: Final = 1.0
SILENT_S: Final = 10.0
POLL_S: Final = 0.2
_REASON_MAX: Final = 120
"""A file's name has at most 255 bytes."""


def attempt_name(step: int, run: str, host: str) -> str:
    """Of a new attempt, which `host` leads. It would save that step; the hosts may have another one in common."""
    return f".{name_of(step)}.tmp-{run}-{os.urandom(8).hex()}@{host}"


def begun(folder: Path, run: str) -> list[Path]:
    """The attempts of this run that are there."""
    try:
        return [path for path in leftovers(folder) if f".tmp-{run}-" in path.name]
    except OSError:
        return []


class Attempt:
    """One host's end of it: a context manager, in which the host beats, and tells the others of its own failure."""

    def __init__(self, folder: Path, host: str, disk: Disk) -> None:
        self.folder: Final = folder
        self.id: Final = folder.name.partition("@")[0].rpartition("-")[2]
        self.leader: Final = folder.name.partition("@")[2]
        self._host = host
        self._disk = disk
        self._held: tuple[int, Holdings] = (0, {})
        self._heard: dict[str, tuple[str, float]] = {}  # host -> its last beat, since when
        self._looked_s = 0.0
        self._left = threading.Event()
        self._beats = threading.Thread(target=self._beat, name="saver-attempt", daemon=True)

    # ---- telling --------------------------------------------------------------------------------------

    def tell(self, what: str, value: Any) -> None:
        """Let the others have it, under a name that was not there yet."""
        path = self.folder / f"{self._host}.{what}"
        aside = self.folder / f".{path.name}"
        with explained(path, "telling other hosts of a checkpoint"):
            self._disk.write_file(aside, json.dumps(value, separators=(",", ":"), allow_nan=False).encode())
            self._disk.rename(aside, path)

    def hold(self, held: Holdings) -> None:
        """Tell what this host has whole, if that is news."""
        count, before = self._held
        if held != before:
            self.tell(f"held-{count:09}", list(held.items()))
            self._held = count + 1, held

    def _beat(self) -> None:
        for count in itertools.count(1):
            with contextlib.suppress(OSError):  # the others see that it is missing
                os.close(self._disk.open(self.folder / f"{self._host}.beat-{count:09}"))
                self._disk.unlink(self.folder / f"{self._host}.beat-{count - 1:09}")
            if self._left.wait(BEAT_S):
                return

    # ---- hearing --------------------------------------------------------------------------------------

    def names(self) -> set[str]:
        """What was told so far. SnapshotIncomplete: the attempt is over."""
        try:
            return {name for name in os.listdir(self.folder) if not name.startswith(".")}
        except OSError as error:
            raise SnapshotIncomplete("this attempt is over", reason=error.strerror) from None

    def read(self, host: str, what: str) -> Any:
        """What a host told."""
        path = self.folder / f"{host}.{what}"
        with explained(path, "reading what a host tells of a checkpoint"):
            return json.loads(path.read_bytes())

    def held(self, names: Iterable[str]) -> dict[str, Holdings]:
        """What each host that has answered has whole."""
        return {host: dict(self.read(host, f"held-{count}")) for host, count in _newest(names, "held").items()}

    def gather(self, what: str, hosts: Collection[str], meanwhile: Callable[[], None] = lambda: None) -> None:
        """Wait until each of these hosts has told it. Raises as names() and check() do."""
        while True:
            names = self.names()
            missing = [host for host in hosts if f"{host}.{what}" not in names]
            if not missing:
                return
            self.check(names, missing)
            meanwhile()
            self.pause()

    def check(self, names: Iterable[str], awaited: Iterable[str] = ()) -> None:
        """PeerLost if a host has failed, or one that is waited for is silent."""
        for name in names:
            host, failed, reason = name.partition(".failed-")
            if failed:
                raise PeerLost(reason, host=_shown(host))
        beats, now = _newest(names, "beat"), time.monotonic()
        for host in awaited:
            beat, since = self._heard.setdefault(host, ("", now))
            if beats.get(host, "") != beat:
                self._heard[host] = beats.get(host, ""), now
            elif now - since > SILENT_S:
                raise PeerLost("a host was lost while a checkpoint was written", host=_shown(host))

    def wanted(self) -> None:
        """For who writes, any thread: raises when nobody waits for it any more. Looks once a second."""
        if time.monotonic() - self._looked_s > BEAT_S:
            self._looked_s = time.monotonic()
            self.check(self.names())

    def pause(self) -> None:
        """Before the next look."""
        self._left.wait(POLL_S)

    # ---- coming and going -----------------------------------------------------------------------------

    def __enter__(self) -> Self:
        if self.leader == self._host:
            with explained(self.folder, "making the folder of a checkpoint"):
                self._disk.mkdir(self.folder)
        self._beats.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, HoldfastError) and not isinstance(error, PeerLost):  # another host's, or silence says it
            reason = re.sub(r"[^\w ,-]+", " ", error.message)[:_REASON_MAX]
            with contextlib.suppress(OSError):  # then its beats end
                os.close(self._disk.open(self.folder / f"{self._host}.failed-{reason}"))
        self._left.set()
        self._beats.join()


def _newest(names: Iterable[str], what: str) -> dict[str, str]:
    """Host -> the highest N of its HOST.what-N."""
    return dict(sorted(name.split(f".{what}-") for name in names if f".{what}-" in name))


def _shown(host: str) -> str:
    """As people know it."""
    return host.rpartition(".")[0]
