"""`HOLDFAST_MEMORY` on several hosts: each host mirrors the newest checkpoints of the one before it, in a ring.

    while ranks run    host i ◀── list, read ── host i-1           into mirror-<i-1>/, in the background
    before a restart   all tell what they hold ──▶ choose(): the newest entry that is left of every host that writes
                       ──▶ each host fetches all of its files, so that ranks find what a shared disk would show

Of files with one name on several hosts a host gets those of its own number. Servers only read; a client checks the
names that it is given. For scripts that torchrun's agent restarts; protect() has parity. Not here: what an entry is,
and when it is whole (memory_folder.py). Invariant: ranks of all hosts start with the same entry, or the job ends.
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import threading
from collections.abc import Callable, Sequence
from pathlib import Path, PurePosixPath
from typing import Any, Final

from holdfast.ckpt.ipc.rpc import WIDE, Call, Channel, Key, Server, connect
from holdfast.ckpt.ipc.sockets import listen
from holdfast.proto import env
from holdfast.proto.errors import HoldfastError, JobFailed, PeerLost, ProtocolViolation, SnapshotIncomplete

from ...processes import tell
from .folder import KEPT, MemoryFolder, entries, remove

log = logging.getLogger(__name__)
LOOK_S: Final = 0.5
PATIENCE_S: Final = 10.0
BLOCK_BYTES: Final = 4 << 20
Gather = Callable[[Any], list[Any]]
"""Gives a value to all hosts and returns theirs, by their numbers."""


def choose(held: Sequence[dict[int, list[str]]]) -> tuple[str, dict[int, int]]:
    """The entry to go on from ("": nobody wrote any), and for each writer the host that has its part of it.

    `held`: of each host, number of a writer -> its entries that are there. Raises JobFailed if no entry is left
    of all writers.
    """
    names: dict[int, list[str]] = {}
    for host in held:
        for writer, listed in host.items():
            names[writer] = sorted({*names.get(writer, ()), *listed}, key=_in_order)
    names = {writer: listed for writer, listed in sorted(names.items()) if listed}
    if not names:
        return "", {}
    common = set.intersection(*map(set, names.values()))
    if not common:
        newest = ", ".join(f"{listed[-1]} of host {writer}" for writer, listed in names.items())
        raise JobFailed(f"no checkpoint in {env.MEMORY} is whole on all hosts that write ({newest}): keep more of them")
    name = max(common, key=_in_order)
    return name, {w: next(i for i, host in enumerate(held) if name in host.get(w, ())) for w in names}


def _in_order(name: str) -> tuple[list[int], str]:
    """By their numbers: the clocks of hosts cannot be compared."""
    return [int(number) for number in re.findall(r"\d+", name)], name


class MemoryMirror:
    """See the module's docstring. Called by torch's main thread; it has a thread that serves, and one that fetches."""

    def __init__(self, memory: MemoryFolder, key: Key, address: str) -> None:
        self._memory = memory
        self._key = key
        listener, self.address = listen(address)
        operations = {"list": (("peer",), self._list), "read": (("peer",), self._read)}
        self._server = Server(listener, key.welcome, operations, limits=WIDE)
        self._stopped = threading.Event()
        self._follower: threading.Thread | None = None
        threading.Thread(target=self._server.run, name="holdfast-mirror-server", daemon=True).start()

    @property
    def follows(self) -> bool:
        """Whether it mirrors a host."""
        return self._follower is not None

    def follow(self, writer: int, address: str) -> None:
        """Mirror the host of that number from now on."""
        self._stopped.clear()
        self._follower = threading.Thread(target=self._follow, args=(writer, address), daemon=True)
        self._follower.start()

    def close(self) -> None:
        """The job is over, or has other hosts. Never waits."""
        self._stopped.set()
        self._server.close()

    def agree(self, number: int, gather: Gather) -> None:
        """No rank lives on any host, and this one has that number from now on. Collective. Raises JobFailed."""
        self._stopped.set()
        if self._follower is not None:
            self._follower.join()
        self._follower, memory = None, self._memory
        held = {writer: [entry.path.name for entry in found] for writer, found in memory.held().items()}
        told = gather((self.address, list(held.items())))
        name, holders = choose([dict(theirs) for _, theirs in told])
        staged = memory.root / "staged"
        try:
            for writer in sorted(holders, key=lambda writer: writer != number):
                with self._connected(told[holders[writer]][0]) as channel:
                    self._fetch(channel, writer, name, staged)
        except (HoldfastError, OSError, EOFError) as error:
            raise JobFailed(f"{name} in {env.MEMORY} cannot be had from the other hosts: {error}") from None
        gather(None)  # nobody reads here any more
        memory.begin_with(staged / name if name else None, number, writes=number in holders)
        if name and not number:
            tell(f"all hosts have {name} in {env.MEMORY}")

    # ---- fetching -------------------------------------------------------------------------------------

    def _connected(self, address: str) -> contextlib.closing[Channel]:
        return contextlib.closing(connect(address, self._key, patience_s=PATIENCE_S))

    def _follow(self, writer: int, address: str) -> None:
        folder, told = self._memory.mirror_of(writer), False
        while not self._stopped.wait(LOOK_S):
            try:
                with self._connected(address) as channel:
                    for name in list(_listing(channel, writer))[-1:]:
                        if not (folder / _inside(name)).exists():
                            self._mirror(channel, writer, name, folder)
            except (PeerLost, SnapshotIncomplete, EOFError, ConnectionError, TimeoutError) as error:
                log.info("no copy of host %d for now: %s", writer, error)  # it is lost, or has a newer one
            except (HoldfastError, OSError) as error:
                if not told and not self._stopped.is_set():
                    tell(f"the checkpoint in {env.MEMORY} of host {writer} has no copy here: {error}")
                told = True

    def _mirror(self, channel: Channel, writer: int, name: str, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        try:
            self._fetch(channel, writer, name, folder / ".part")
            (folder / ".part" / name).rename(folder / name)
        finally:
            remove(folder / ".part")
        for older in entries(folder)[:-KEPT]:
            remove(older.path)

    def _fetch(self, channel: Channel, writer: int, name: str, folder: Path) -> None:
        """Add the files of an entry that `folder` lacks. Raises SnapshotIncomplete if it changes meanwhile."""
        files = _listing(channel, writer).get(name)
        folder.mkdir(exist_ok=True)
        for file, nbytes, _ in files or ():
            path = folder / _inside(file)
            if nbytes < 0:
                path.mkdir(exist_ok=True)
            elif not path.exists():
                with path.open("wb") as target:
                    for at in range(0, nbytes, BLOCK_BYTES):
                        target.write(channel.ask({"op": "read", "writer": writer, "file": file, "at": at})[1])
        if files is None or _listing(channel, writer).get(name) != files:
            raise SnapshotIncomplete("the script has changed or removed it", name=name)

    # ---- serving --------------------------------------------------------------------------------------

    def _list(self, call: Call) -> None:
        listing = {}
        for entry in self._memory.held().get(call.integer("writer"), ()):
            with contextlib.suppress(FileNotFoundError):  # the script removes it
                found = [(path, path.stat()) for path in sorted((entry.path, *entry.path.rglob("*")))]
                listing[entry.path.name] = [
                    (str(path.relative_to(entry.path.parent)), -1 if path.is_dir() else it.st_size, it.st_mtime_ns)
                    for path, it in found
                ]
        call.answer({}, json.dumps(listing).encode())

    def _read(self, call: Call) -> None:
        writer, memory = call.integer("writer"), self._memory
        folder = memory.path if writer == memory.number else memory.mirror_of(writer)
        try:
            with (folder / _inside(str(call.header.get("file")))).open("rb") as file:
                block = os.pread(file.fileno(), BLOCK_BYTES, call.integer("at"))
        except FileNotFoundError:
            raise SnapshotIncomplete("the script has removed it") from None
        call.answer({}, block)


def _listing(channel: Channel, writer: int) -> dict[str, list[tuple[str, int, int]]]:
    """Entry -> (path, bytes or -1 for a folder, when it was written) of all that is in it; oldest entry first."""
    return dict(json.loads(channel.ask({"op": "list", "writer": writer})[1]))


def _inside(name: str) -> PurePosixPath:
    path = PurePosixPath(name)
    if path.is_absolute() or ".." in path.parts:
        raise ProtocolViolation("a path that leads out of the folder", path=name)
    return path
