"""What runs beside the ranks of a host, each a process of its own: how it is started, and what its end means.

    process            is there for                                    ends, when the job does
    coordinator        who takes part in the job; one is in charge     with its standard input
    snapshot manager   the ranks' snapshots, which outlive them        when it is told goodbye
    protector          parity of other hosts' snapshots                killed: it owns nothing
    saver              checkpoints                                     with its standard input, once all is written

The snapshot manager is *meant* to outlive the agent for a while (its ttl): if that was killed it ends the ranks that
are left, and removes the job's files. Not here: what these processes do; how each is kept running (child.py).
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.memory.budget import NO_ROOM_ADVICE
from holdfast.ckpt.memory.client import HalfInfo, SmpClient
from holdfast.ckpt.parity.client import PARITY_SLOT, ProtectorClient
from holdfast.ckpt.parity.placement.redundancy import Placement
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.ckpt.saver.step_selection import committed_steps, folder_of
from holdfast.proto.errors import HoldfastError, PeerLost, SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages import HeldBefore

from ...coordinator_client import ControlClient
from ...event_log import EventLog
from ...messages import Topology, placement_of
from ...processes import as_typed, tell
from ..exit_code import OnDisk
from ..ranks.failure_detector import describe_exit
from .checkpoint_options import END_S, LATEST, NEVER, Saving
from .process import GOODBYE_S, LocalJob, Service, python

SMP_TTL_S: Final = 3
RETRY_S: Final = 0.5
SAVER_KILLS_MAX: Final = 3
"""Savers that may be killed while they write the last checkpoint, before it is given up."""


class Coordinator(Service):
    """On every host of the job one; on the first it leads."""

    title = "coordinator"
    command = python("holdfast.launcher.coordinator")
    patience_s = 3.0  # restarting it costs no step

    def __init__(self, here: LocalJob, bind: str, options: Sequence[str]) -> None:
        super().__init__(here)
        self.address = ""
        self.on_moved: Callable[[str], None] = lambda address: None
        """Gets the address of one that was restarted."""
        self._bind = bind
        self._options = options

    def arguments(self) -> Sequence[str]:
        """See coordinator/__main__.py."""
        return ["--bind", self._bind, *self._options]

    def on_news(self, news: dict[str, Any]) -> None:
        """It listens. The next one tries the same port: whoever knows the address then needs to learn nothing."""
        self.address = self._bind = str(news["address"])
        self.on_moved(self.address)

    def on_end(self, code: int) -> bool:
        """If somebody took the port meanwhile, the next one takes another."""
        if code == 2 and self._bind == self.address:
            self._bind = self._bind.rpartition(":")[0] + ":0"
        return False

    def answers(self) -> bool:
        """Whether it says what the job does."""
        try:
            with ControlClient(self.address, self.here.token) as client:
                client.status(1.0)
        except PeerLost:
            return False
        return True


class SnapshotManager(Service):
    """The host's snapshot manager. Its standard input tells it of our ranks, which it ends if we are killed."""

    title = "snapshot manager"
    command = python("holdfast.ckpt.memory.manager")
    patience_s = 8.0  # its death costs what no living rank maps

    def __init__(self, here: LocalJob, name: str) -> None:
        super().__init__(here)
        self.name = name
        self.ranks: Callable[[], list[int]] = list
        self.cleanup = [here.directory]
        """What it removes if we are killed."""
        self._client: SmpClient | None = None

    def arguments(self) -> Sequence[str]:
        """See ckpt/memory/manager.py."""
        return ["--socket", self.name, "--ttl", str(SMP_TTL_S), "--cleanup", *map(str, self.cleanup)]

    def on_start(self, pid: int) -> None:
        """It knows of no rank."""
        for rank in self.ranks():
            self.rank_started(rank)

    def rank_started(self, pid: int) -> None:
        """It ends this process, and its session, if we are killed; 0: one that is about to start. Never waits."""
        self.child.write(b"%d\n" % pid)

    def on_news(self, news: dict[str, Any]) -> None:
        """It listens: hold its lease, without which it would end."""
        try:
            self._client = self._connect("agent")
        except (HoldfastError, OSError):
            self.child.kill()

    def on_end(self, code: int) -> bool:
        """The lease is void."""
        self._let_go()
        return False

    def answers(self) -> bool:
        """Whether it takes a client."""
        try:
            with self._connect("admin", timeout_s=1.0) as client:
                client.stats()
        except (HoldfastError, OSError):
            return False
        return True

    def halves(self) -> tuple[HalfInfo, ...]:
        """What it keeps; nothing if it does not answer."""
        try:
            return self._client.list() if self._client is not None else ()
        except (HoldfastError, OSError):
            return ()

    def held(self) -> tuple[HeldBefore, ...]:
        """What it keeps of ranks' state, by partition."""
        found: dict[int, dict[int, frozenset[int]]] = {}
        for half in self.halves():
            if half.whole and half.slot != PARITY_SLOT:
                slots = found.setdefault(half.partition, {})
                slots[half.slot] = slots.get(half.slot, frozenset()) | {half.step}
        return tuple(HeldBefore(partition, slots) for partition, slots in sorted(found.items()))

    def close(self) -> None:
        """Say goodbye: the job is over and nothing is to be kept."""
        leased = self._client is not None
        if self._client is not None:
            with contextlib.suppress(HoldfastError, OSError):
                self._client.bye()
        self._let_go()
        self.child.end(GOODBYE_S if leased else 0.0)  # without a lease nobody has kept anything there

    def _connect(self, role: str, timeout_s: float = 2.0) -> SmpClient:
        return SmpClient(self.name, job=self.here.job, token=self.here.token, role=role, timeout_s=timeout_s)

    def _let_go(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            with contextlib.suppress(HoldfastError, OSError):
                client.close()


class Protection(Service):
    """The host's protector, and a thread that tells it who is there: its answers may take a while.

    Only the newest topology counts, and a new process is told it again.
    """

    title = "protector"
    command = python("holdfast.ckpt.parity")
    patience_s = 10.0  # it runs at a low priority, and its restart repeats a rebuild that is under way

    def __init__(self, here: LocalJob, name: str, *, smp: str, bind: str, on_refused: Callable[[str], None]) -> None:
        """`on_refused(why)` is called (by another thread) if the job's memory is not there at its start."""
        super().__init__(here)
        self.name = name
        self.address = bind
        self._smp = smp
        self._on_refused = on_refused
        self._changed = threading.Condition()
        self._topology: Topology | None = None
        self._told: Topology | None = None
        self._reserved = False
        self._closed = False
        self._trainer = self._running = 1
        """Number of the script's trainer that the ranks are at, and of the one whose states the process protects."""
        threading.Thread(target=self._send, name="holdfast-topology", daemon=True).start()

    def arguments(self) -> Sequence[str]:
        """See ckpt/parity/__main__.py. A restart takes the same port."""
        self._running = self._trainer
        fixed = ["--smp", self._smp, "--control", self.name, "--bind", self.address]
        return [*fixed, "--trainer", str(self._running)]

    def on_news(self, news: dict[str, Any]) -> None:
        """It listens, and knows nobody."""
        self.address = str(news["address"])
        with self._changed:
            self._told = None
            self._changed.notify_all()

    def on_end(self, code: int) -> bool:
        """Whether it made way for the next trainer's."""
        return self._running != self._trainer

    def answers(self) -> bool:
        """Whether it accepts a client."""
        try:
            ProtectorClient(self.name, job=self.here.job, token=self.here.token, role="admin", timeout_s=1.0).close()
        except (HoldfastError, OSError):
            return False
        return True

    def follow(self, trainer: int) -> None:
        """The script trains with its next trainer now, whose steps begin anew: so does a process that protects them."""
        self._trainer = trainer
        self.child.kill()  # it is deaf to SIGTERM, and owns nothing

    def topology(self, told: Topology) -> None:
        """The newest topology (any thread)."""
        with self._changed:
            self._topology = told
            self._changed.notify_all()

    def close(self) -> None:
        """End it. Parity lies in the snapshot manager."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self.child.end(0.0)

    # ---- the sender thread ----------------------------------------------------------------------------

    def _send(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._closed or self._topology != self._told)
                if self._closed:
                    return
                told = self._topology
            assert told is not None
            placement = placement_of(told.placement) if told.placement is not None else None
            try:
                with ProtectorClient(self.name, job=self.here.job, token=self.here.token, role="agent") as client:
                    client.topology(told.number, told.me, told.protectors, placement)
                    self._reserve(client, placement)
            except HoldfastError as error:
                with self._changed:
                    if self._changed.wait_for(lambda: self._closed, RETRY_S):
                        return
                if not isinstance(error, PeerLost):  # while it is restarted there is nobody to tell
                    tell(f"the protector was not told who is there: {error}")
                continue
            with self._changed:
                self._told = told

    def _reserve(self, client: ProtectorClient, placement: Placement | None) -> None:
        """At the start of the job its memory is taken, or the job refused; later a job goes on as well as it can."""
        if placement is None or self._reserved:
            return
        try:
            client.reserve(placement)
        except SnapshotError as error:
            self._on_refused(f"{error}; {NO_ROOM_ADVICE}")
        self._reserved = True


class SaverProcess(Service):
    """The host's saver. The record of the run gets what it tells; the terminal gets what failed.

    Ranks never wait for it, nor does the agent before the end of the job.
    """

    title = "saver"
    command = python("holdfast.ckpt.saver")

    def __init__(
        self,
        here: LocalJob,
        saving: Saving,
        *,
        smp: str,
        world_size: int,
        events: Path,
        host: str = "",
    ) -> None:
        """`host`: what this one is called in a job of several, whose savers write together."""
        super().__init__(here)
        assert saving.folder is not None
        self.page = here.saver_page
        SaverPage.create(self.page)
        self._saving = saving
        self._fixed = ["--smp", smp, "--page", str(self.page), "--dir", str(saving.folder)]
        self._fixed += ["--every", str(saving.every), "--keep", str(saving.keep), "--keep-best", str(saving.keep_best)]
        self._fixed += ["--world-size", str(world_size), *(["--host", host] if host else [])]
        self._events = EventLog(events)
        self._trainer = self._running = 1
        """Number of the script's trainer whose steps are to be saved now, and of the one that the process serves."""
        self._began = False
        self._closing_s = 0.0
        self._lost = self._finished = False
        self._last_failed = self._write_failed = self._saved = False
        self._unsaved_trainer = 0

    def arguments(self) -> Sequence[str]:
        """See ckpt/saver/__main__.py. Only the script's first trainer goes on from what the job started from."""
        start = self._saving.start if self._running == 1 else NO_STEP
        return [*self._fixed, "--trainer", str(self._running), "--start", str(start)]

    def on_start(self, pid: int) -> None:
        """The record shows it. It may be the first line, by which other hosts know the record as their job's."""
        self._began = True
        self._events.write({"event": "saver_started", "job": self.here.job, "pid": pid})

    def on_news(self, news: dict[str, Any]) -> None:
        """A checkpoint was written, or was not."""
        first, storage = news.pop("first", True), news.pop("storage", False)
        if news["event"] != "checkpoint_untidy":
            self._last_failed = news["event"] == "checkpoint_failed"
            self._write_failed = self._last_failed and (storage or self._write_failed)
        self._events.write({"trainer": self._running, **news} if self._running > 1 else news)
        if news["event"] != "checkpoint_written":
            if first:
                then = "" if self._closing_s else "; training goes on"
                tell(f"no checkpoint of step {news['step']}: {news['reason']}{then}")
            elif self._closing_s and not self._lost:  # the reason was told, maybe hours ago
                self._lost = True
                tell(f"no checkpoint of the last step {news['step']} either")
        elif self._closing_s:
            again = as_typed(news["path"]) if self._saving.every == NEVER else LATEST
            took_s = time.monotonic() - self._closing_s
            how = "the same command" if self._saving.by_script else f"--resume {again}"
            advice = "" if self._finished else f"; go on with {how}"
            tell(f"step {news['step']} saved in {took_s:.1f} s: {news['path']}{advice}")

    def on_end(self, code: int) -> bool:
        """Whether it has done with a trainer that is over: the next process saves the next one's steps."""
        if code < 0 or self._running == self._trainer:
            return False
        self._next_trainer(code)
        return True

    def _next_trainer(self, code: int | None) -> None:
        """The saver of an earlier trainer has ended with that exit code; None: it ran out of time."""
        if code != 0:
            tell(f"the last state of the script's trainer {self._running} is not on disk")
            if code is None or self._last_failed:  # a trainer that did no step has nothing to save
                self._unsaved_trainer = self._running
        self._running, self._last_failed = self._trainer, False

    def follow(self, trainer: int) -> None:
        """The script trains with its next trainer now. What the one before left is written, then a process begins that
        saves the new one's steps, in a folder of theirs."""
        self._trainer = trainer
        page = SaverPage(self.page)
        page.trainer = trainer
        page.close()

    def finish(self, patience_s: float = END_S, *, finished: bool = False) -> bool:
        """Have the newest state written, and end it. Whether that is on disk; after `patience_s` it is given up.

        `finished`: the job has come to its end, so there is nothing to go on with.
        """
        self._finished = finished
        code, kills, deadline = None, 0, time.monotonic() + patience_s
        while self._began:
            if not self.child.pid:  # it was to be started again in a moment
                self.child.start()
            self._closing_s = time.monotonic()
            left_s = max(1.0, deadline - self._closing_s)
            code = self.child.end(left_s)
            if code is None:
                tell(f"the last checkpoint was not written within {left_s:.0f} s")
            elif code < 0:
                tell(f"the saver ended ({describe_exit(code)}) before the last checkpoint was written")
                if (kills := kills + 1) < SAVER_KILLS_MAX:
                    continue
            if self._running == self._trainer:
                break
            self._next_trainer(code)
        self._saved = code == 0
        return self._saved

    def on_disk(self, trained: int) -> OnDisk:
        """What is in the folder after finish(). `trained`: the last step of this host's ranks."""
        assert self._saving.folder is not None
        start = self._saving.start if self._trainer == 1 else NO_STEP
        step = max([start, *committed_steps(folder_of(self._saving.folder, self._trainer))])
        missing = f"the last state of trainer {self._unsaved_trainer}" if self._unsaved_trainer else ""
        if not self._saved and trained > max(step, 0):
            missing = f"the state after step {trained}"
        return OnDisk(folder=str(self._saving.folder), step=step, write_failed=self._write_failed, missing=missing)
