"""`HOLDFAST_MEMORY` on several hosts: each host mirrors the newest checkpoints of the previous host in a ring.

    while ranks run    host i ◀── list, read ── host i-1           into mirror-<i-1>/, in the background
    before a restart   all hosts list their entries ──▶ choose(): the newest entry that survives for every writer
                       ──▶ each host fetches all its files, so that ranks see what a shared disk would show

If several hosts wrote a file of the same name, a host gets the one written under its own number. Servers only read, and
a client checks the names that it receives. This is for scripts that torchrun's agent restarts; protect() uses parity
instead. Invariant: the ranks of all hosts start from the same entry, or the job ends.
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

from holdfast.ckpt.ipc.handshake import Key, connect
from holdfast.ckpt.ipc.rpc import WIDE, Call, Channel, Server
from holdfast.ckpt.ipc.sockets import listen
from holdfast.proto import env
from holdfast.proto.errors import HoldfastError, JobFailed, PeerLost, ProtocolViolation, SnapshotIncomplete
from holdfast.proto.log import job_log

from .folder import KEPT, MemoryFolder, entries, remove

log = logging.getLogger(__name__)
LOOK_S: Final = 0.5
PATIENCE_S: Final = 10.0
BLOCK_BYTES: Final = 4 << 20
Gather = Callable[[Any], list[Any]]
"""Sends a value to all hosts and returns their values, ordered by host number."""


def choose(held: Sequence[dict[int, list[str]]]) -> tuple[str, dict[int, int]]:
    """Choose the entry to resume from.

    Args:
        held: For each host, the names of the entries that it stores, by the number of their writer.

    Returns:
        The entry's name, which is empty if no host wrote any, and for each writer the host that stores its part.

    Raises:
        JobFailed: No entry survives for all writers.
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
        raise JobFailed(
            f"no checkpoint in {env.MEMORY} is complete on all hosts that write ({newest}): keep more of them"
        )
    name = max(common, key=_in_order)
    return name, {w: next(i for i, host in enumerate(held) if name in host.get(w, ())) for w in names}


def _in_order(name: str) -> tuple[list[int], str]:
    """Sort key that uses the numbers in a name, because the clocks of different hosts cannot be compared."""
    return [int(number) for number in re.findall(r"\d+", name)], name


class MemoryMirror:
    """One host's mirror. torch's main thread calls it, and it has one thread that serves and one that fetches."""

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
        """Whether it is mirroring a host."""
        return self._follower is not None

    def follow(self, writer: int, address: str) -> None:
        """Start mirroring the host with number `writer`."""
        self._stopped.clear()
        self._follower = threading.Thread(target=self._follow, args=(writer, address), daemon=True)
        self._follower.start()

    def close(self) -> None:
        """Stop serving and fetching, because the job has ended or its hosts have changed. Never blocks."""
        self._stopped.set()
        self._server.close()

    def agree(self, number: int, gather: Gather) -> None:
        """Fetch the entry that all hosts resume from. Collective; no rank may be alive. Raises JobFailed.

        `number` is this host's number from now on.
        """
        self._stopped.set()
        if self._follower is not None:
            self._follower.join()
        self._follower, memory = None, self._memory
        held = {writer: [entry.path.name for entry in found] for writer, found in memory.held().items()}
        answers = gather((self.address, list(held.items())))
        name, holders = choose([dict(theirs) for _, theirs in answers])
        staged = memory.root / "staged"
        try:
            for writer in sorted(holders, key=lambda writer: writer != number):
                with self._connected(answers[holders[writer]][0]) as channel:
                    self._fetch(channel, writer, name, staged)
        except (HoldfastError, OSError, EOFError) as error:
            raise JobFailed(f"{name} in {env.MEMORY} cannot be fetched from the other hosts: {error}") from None
        gather(None)  # a barrier: no host is still reading from this one
        memory.begin_with(staged / name if name else None, number, writes=number in holders)
        if name and not number:
            job_log.info(f"all hosts have {name} in {env.MEMORY}")

    # ---- fetching -------------------------------------------------------------------------------------

    def _connected(self, address: str) -> contextlib.closing[Channel]:
        return contextlib.closing(connect(address, self._key, patience_s=PATIENCE_S))

    def _follow(self, writer: int, address: str) -> None:
        folder, warned = self._memory.mirror_of(writer), False
        while not self._stopped.wait(LOOK_S):
            try:
                with self._connected(address) as channel:
                    for name in list(_listing(channel, writer))[-1:]:
                        if not (folder / _inside(name)).exists():
                            self._mirror(channel, writer, name, folder)
            except (PeerLost, SnapshotIncomplete, EOFError, ConnectionError, TimeoutError) as error:
                log.info("no copy of host %d for now: %s", writer, error)  # it is lost, or has a newer entry
            except (HoldfastError, OSError) as error:
                if not warned and not self._stopped.is_set():
                    job_log.warning(f"the checkpoint in {env.MEMORY} of host {writer} cannot be mirrored here: {error}")
                warned = True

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
            with contextlib.suppress(FileNotFoundError):  # the script is removing it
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
    """Each entry's files as (path, size or -1 for a folder, modification time), oldest entry first."""
    return dict(json.loads(channel.ask({"op": "list", "writer": writer})[1]))


def _inside(name: str) -> PurePosixPath:
    path = PurePosixPath(name)
    if path.is_absolute() or ".." in path.parts:
        raise ProtocolViolation("a path that leads out of the folder", path=name)
    return path
