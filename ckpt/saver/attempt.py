"""One attempt by several hosts to write a checkpoint. The hosts communicate through files in a hidden folder.

    runs/.step-00000010.tmp-RUN-ID@HOST/    created by the leader, which also removes it whatever the outcome
      HOST.held-N       complete snapshots on this host, by slot; republished on change     every host
      HOST.parity       the address of its parity service, if it can decode lost shares     every host
      HOST.choice       the step, and the host that provides each slot's share              the leader
      HOST.informed     it has read a choice whose step is already saved                    every host
      HOST.shares       descriptions of its shares, without tensor data                     chosen hosts
      HOST.part/        this host's part of the checkpoint, durable
      HOST.beat-N-M     heartbeat, after M blocks of work: replaces the previous one every second
      HOST.failed-WHY   an empty file, so that it fits on a full disk
      checkpoint/       merged by the leader, and committed by renaming it to runs/step-00000010

In object storage the files are objects (board.py), the hosts upload their tensors straight to runs/step-00000010, and
HOST.part is the manifest of what a host has uploaded.

RUN identifies the run of the job and HOST one saver process, so files from an earlier run or from a restarted saver are
never mistaken for part of this attempt. The protocol needs neither locks nor synchronized clocks: a file appears
with its complete content and never changes, every poll lists the folder again, and the waiting host measures
silence with its own clock, which stands still while the storage keeps that host waiting too.

Invariant: no host waits longer than SILENT_S for a host without heartbeats, or waits for a removed attempt.
"""

import contextlib
import itertools
import json
import os
import re
import threading
import time
from collections.abc import Callable, Collection, Iterable
from typing import Any, Final, Self

from holdfast.proto.errors import HoldfastError, PeerLost, SnapshotIncomplete

from ..remote.location import Place
from ..remote.retry import UnavailableError, within
from ..universal.disk import Disk, explained, if_readable
from ..universal.retention import leftovers
from .board import board_at
from .local_share import Overwritten
from .step_selection import BRIEF_S, Holdings, name_of

BEAT_S: Final = 1.0
SILENT_S: Final = 10.0
POLL_S: Final = 0.2
LEFTOVER: Final = re.compile(r"\.step-\d+\.(tmp-[^@]+-[0-9a-f]{16}@.+|removed-[0-9a-f]{8})")
"""The random names of an attempt's folder, and of a checkpoint that is being removed."""
_OVERWRITTEN: Final = "overwritten"
_REASON_MAX: Final = 120
"""A file name is limited to 255 bytes."""


def attempt_name(step: int, run: str, host: str) -> str:
    """Name a new attempt led by `host`. `step` is tentative: the hosts may have a different step in common."""
    return f".{name_of(step)}.tmp-{run}-{os.urandom(8).hex()}@{host}"


def begun(folder: Place, run: str) -> list[Place]:
    """Return the folders of this run's attempts that are under way. Raises ObjectStoreError during an outage."""
    active = []
    with if_readable(folder, "looking for a checkpoint in progress"), within(BRIEF_S):
        found = [path for path in leftovers(folder) if f".tmp-{run}-" in path.name]
        active = [path for path in found if board_at(path, Disk()).is_open()]
    return active


class Attempt:
    """One host's side of an attempt. As a context manager it sends heartbeats and publishes its own failure."""

    def __init__(self, folder: Place, host: str, disk: Disk, on_progress: Callable[[], None] = lambda: None) -> None:
        """`on_progress` is called from any thread when some host is seen to have done more work."""
        self.folder: Final = folder
        self.id: Final = folder.name.partition("@")[0].rpartition("-")[2]
        self.leader: Final = folder.name.partition("@")[2]
        self.host: Final = host
        self._board = board_at(folder, disk)
        self._held: tuple[int, Holdings] = (0, {})
        self._seen: dict[str, tuple[str, float]] = {}  # host -> its last heartbeat, and when that was first seen
        self._on_progress = on_progress
        self._blocks = 0
        self._all_blocks = 0
        self._clock = (time.monotonic(), 0.0)  # when waited_s() was last called, and its result
        self._polls = 0
        self._looked_s = 0.0
        self._left = threading.Event()
        self._beats = threading.Thread(target=self._beat, name="saver-attempt", daemon=True)

    # ---- publishing-----------------------------------------------------------------------------------

    def publish(self, what: str, value: Any) -> None:
        """Publish a value to the other hosts, under a name that has not been used yet."""
        path = self.folder / f"{self.host}.{what}"
        with explained(path, "publishing checkpoint progress to other hosts"):
            self._board.put(path.name, json.dumps(value, separators=(",", ":"), allow_nan=False).encode())

    def hold(self, held: Holdings) -> None:
        """Publish this host's complete snapshots if they have changed."""
        count, before = self._held
        if held != before:
            self.publish(f"held-{count:09}", list(held.items()))
            self._held = count + 1, held

    def _beat(self) -> None:
        previous = ""
        for count in itertools.count(1):
            name = f"{self.host}.beat-{count:09}-{self._blocks}"
            with contextlib.suppress(OSError):  # the other hosts notice the missing heartbeat
                self._board.touch(name)
                if previous:
                    self._board.unlink(previous)
            previous = name
            if self._left.wait(BEAT_S):
                return

    # ---- reading --------------------------------------------------------------------------------------

    def names(self) -> set[str]:
        """Return the names published so far. Raises SnapshotIncomplete if the attempt is over."""
        try:
            return self._board.names()
        except UnavailableError:  # a failure to report, unlike the end of an attempt
            with explained(self.folder, "following a checkpoint's progress"):
                raise
        except OSError as error:
            raise SnapshotIncomplete("this attempt is over", reason=error.strerror) from None

    def read(self, host: str, what: str) -> Any:
        """Return a value that `host` has published."""
        path = self.folder / f"{host}.{what}"
        with explained(path, "reading another host's checkpoint progress"):
            return json.loads(path.read_bytes())

    def held(self, names: Iterable[str]) -> dict[str, Holdings]:
        """Return the complete snapshots of each host that has answered."""
        return {host: dict(self.read(host, f"held-{count}")) for host, count in _newest(names, "held").items()}

    def gather(self, what: str, hosts: Collection[str], meanwhile: Callable[[], None] = lambda: None) -> None:
        """Wait until all `hosts` have published `what`. Raises the errors of names() and check()."""
        self._polls = 0
        while True:
            names = self.names()
            missing = [host for host in hosts if f"{host}.{what}" not in names]
            if not missing:
                return
            self.check(names, missing)
            meanwhile()
            self.pause()

    def check(self, names: Iterable[str], awaited: Iterable[str] = ()) -> None:
        """Raise PeerLost if any host has failed or an awaited host has gone silent, or another host's Overwritten."""
        for name in names:
            host, failed, reason = name.partition(".failed-")
            if reason == _OVERWRITTEN:
                raise Overwritten("a snapshot was overwritten while it was read", host=_shown(host))
            if failed:
                raise PeerLost(reason, host=_shown(host))
        beats = _newest(names, "beat")
        if (blocks := sum(int(beat.rpartition("-")[2]) for beat in beats.values())) > self._all_blocks:
            self._all_blocks = blocks
            self._on_progress()
        now = self.waited_s()
        for host in awaited:
            beat, since = self._seen.setdefault(host, ("", now))
            if beats.get(host, "") != beat:
                self._seen[host] = beats.get(host, ""), now
            elif now - since > SILENT_S:
                raise PeerLost("a host was lost while a checkpoint was being written", host=_shown(host))

    def waited_s(self) -> float:
        """A clock for polling loops. A pause of the storage, which delays the other hosts too, hardly advances it."""
        called_s, total_s = self._clock
        now_s = time.monotonic()
        self._clock = now_s, total_s + min(now_s - called_s, SILENT_S / 4)
        return self._clock[1]

    def advance(self) -> None:
        """Count a block of work (any thread). Within a second, it raises if the attempt is over or has failed."""
        self._blocks += 1
        self._on_progress()
        if time.monotonic() - self._looked_s > BEAT_S:
            self._looked_s = time.monotonic()
            self.check(self.names())

    def pause(self) -> None:
        """Wait before the next poll. The first polls follow quickly, because a stopped job has little time."""
        self._polls += 1
        self._left.wait(POLL_S * min(1.0, self._polls / 20))

    # ---- context manager -------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        if self.leader == self.host:
            with explained(self.folder, "creating the checkpoint folder"):
                self._board.create()
        self._beats.start()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, HoldfastError) and not isinstance(error, PeerLost):  # PeerLost is not this host's failure
            reason = re.sub(r"[^\w ,-]+", " ", error.message)[:_REASON_MAX]
            if isinstance(error, Overwritten):
                reason = _OVERWRITTEN
            with contextlib.suppress(OSError):  # the others then notice that its heartbeats stop
                self._board.touch(f"{self.host}.failed-{reason}")
        self._left.set()
        self._beats.join()


def _newest(names: Iterable[str], what: str) -> dict[str, str]:
    """Map each host to the highest N among its HOST.what-N files."""
    return dict(sorted(name.split(f".{what}-") for name in names if f".{what}-" in name))


def _shown(host: str) -> str:
    """Return the host name without the per-process suffix."""
    return host.rpartition(".")[0]
