"""The daemons that the agent runs beside the ranks: their arguments, health checks and shutdown.

    process            purpose                                         at the end of the job
    coordinator        the job's membership; one is the leader         exits when its stdin closes
    snapshot manager   holds snapshots, which outlive the ranks        exits on a goodbye request
    parity service     parity of other hosts' snapshots                is killed, since it owns nothing
    saver              writes checkpoints                              writes the last one when its stdin closes

The snapshot manager deliberately outlives the agent by its TTL. If the agent was killed, the manager kills the
remaining ranks and removes the job's files. process.py keeps each daemon running.
"""

import contextlib
import json
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.ipc.launch import (
    EXPORT_LAST,
    LEAVE,
    SAVER,
    SNAPSHOT_MANAGER,
    manager_arguments,
    module_command,
    saver_arguments,
)
from holdfast.ckpt.memory.budget import NO_ROOM_ADVICE, PARITY_SLOT
from holdfast.ckpt.memory.client import BufferInfo, ManagerClient
from holdfast.ckpt.parity.client import ParityServiceClient
from holdfast.ckpt.parity.placement.redundancy import Placement
from holdfast.ckpt.saver.interval import NEVER, interval_text
from holdfast.ckpt.saver.shared_page import SaverPage, published_checkpoints
from holdfast.ckpt.saver.step_selection import folder_of
from holdfast.ckpt.saver.store import store_at
from holdfast.proto.errors import ConfigError, HoldfastError, PeerLost, SnapshotError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.linux import dirty_bytes
from holdfast.proto.log import job_log
from holdfast.proto.messages.rank import HeldBefore
from holdfast.proto.rank_options import GRACE_S
from holdfast.proto.recovery.save_duty import SaveDuty
from holdfast.proto.units import format_duration

from ...coordinator_client import ControlClient
from ...event_log import EventLog
from ...messages import Topology, placement_of
from ...processes import as_typed
from ..exit_code import OnDisk
from ..forkserver.fresh import hash_seed
from ..ranks.failure_detector import describe_exit
from .checkpoint_options import END_S, LATEST, Saving
from .exports import ExportNews
from .process import GOODBYE_S, LocalJob, Service
from .write_limit import StopSignals, WriteLimit, WriteProgress

MANAGER_TTL_S: Final = 3
RETRY_S: Final = 0.5
SAVER_KILLS_MAX: Final = 3
"""Give up on the final checkpoint after this many savers were killed while writing it."""


class Coordinator(Service):
    """The host's coordinator. The one on the first host starts as the leader."""

    title = "coordinator"
    command = module_command("holdfast.launcher.coordinator")
    patience_s = 3.0  # restarting it costs no step

    def __init__(self, here: LocalJob, bind: str, options: Sequence[str]) -> None:
        super().__init__(here)
        self.address = ""
        self.on_moved: Callable[[str], None] = lambda address: None
        """Called with the address of a restarted coordinator."""
        self.hears: Callable[[str], bool] = lambda address: False
        """Whether the agent receives heartbeats from that address."""
        self._client: ControlClient | None = None  # kept open, because a TLS handshake costs more than the request
        self._bind = bind
        self._options = options

    def arguments(self) -> Sequence[str]:
        """See coordinator/__main__.py."""
        return ["--bind", self._bind, *self._options]

    def on_news(self, news: dict[str, Any]) -> None:
        """Record the listening address. A restart tries the same port, so that clients need no update."""
        self.address = self._bind = str(news["address"])
        self.on_moved(self.address)

    def on_end(self, code: int) -> bool:
        """Let the next process pick a free port if this one's was taken."""
        if code == 2 and self._bind == self.address:
            self._bind = self._bind.rpartition(":")[0] + ":0"
        return False

    def is_heard(self) -> bool:
        """Whether it sends heartbeats as the leader."""
        return self.hears(self.address)

    def answers(self) -> bool:
        """Whether it answers a status request."""
        self._client = self._client or ControlClient(self.address, self.here.token)
        try:
            self._client.status(1.0)
        except PeerLost:
            self._disconnect()
            return False
        return True

    def close(self) -> None:
        """Stop the process and its health check."""
        super().close()
        self._disconnect()

    def _disconnect(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            client.close()


class SnapshotManager(Service):
    """The host's snapshot manager. It reads the ranks' PIDs from stdin, and kills them if the agent is killed."""

    title = "snapshot manager"
    command = module_command(SNAPSHOT_MANAGER)
    patience_s = 8.0  # killing it loses every snapshot that no live rank has mapped

    def __init__(self, here: LocalJob, name: str) -> None:
        super().__init__(here)
        self.name = name
        self.ranks: Callable[[], list[int]] = list
        self.cleanup = [here.directory]
        """Paths that it removes if the agent is killed."""
        self._client: ManagerClient | None = None

    def arguments(self) -> Sequence[str]:
        """See ckpt/memory/manager.py."""
        return manager_arguments(self.name, ttl_s=MANAGER_TTL_S, cleanup=self.cleanup)

    def on_start(self, pid: int) -> None:
        """Register the running ranks with the new process."""
        for rank in self.ranks():
            self.rank_started(rank)

    def rank_started(self, pid: int) -> None:
        """Register a rank, whose session is killed if the agent is. 0 announces a starting rank. Never blocks."""
        self.child.write(b"%d\n" % pid)

    def on_news(self, news: dict[str, Any]) -> None:
        """Connect once it listens. This connection is its lease, without which it would exit."""
        try:
            self._client = self._connect("agent")
        except HoldfastError, OSError:
            self.child.kill()

    def on_end(self, code: int) -> bool:
        """Drop the lease connection."""
        self._let_go()
        return False

    def answers(self) -> bool:
        """Whether it answers a request from a new client."""
        try:
            with self._connect("admin", timeout_s=1.0) as client:
                client.stats()
        except HoldfastError, OSError:
            return False
        return True

    def buffers(self) -> tuple[BufferInfo, ...]:
        """Return its snapshot buffers, or nothing if it does not answer."""
        try:
            return self._client.list() if self._client is not None else ()
        except HoldfastError, OSError:
            return ()

    def held(self) -> tuple[HeldBefore, ...]:
        """Return its complete snapshots of rank state, by partition."""
        found: dict[int, dict[int, frozenset[int]]] = {}
        for buffer in self.buffers():
            if buffer.whole and buffer.slot != PARITY_SLOT:
                slots = found.setdefault(buffer.partition, {})
                slots[buffer.slot] = slots.get(buffer.slot, frozenset()) | {buffer.step}
        return tuple(HeldBefore(partition, slots) for partition, slots in sorted(found.items()))

    def close(self) -> None:
        """Notify it that the job is over and no snapshot is needed any more."""
        leased = self._client is not None
        if self._client is not None:
            with contextlib.suppress(HoldfastError, OSError):
                self._client.bye()
        self._let_go()
        self.child.end(GOODBYE_S if leased else 0.0)  # without a lease it has stored nothing

    def _connect(self, role: str, timeout_s: float = 2.0) -> ManagerClient:
        return ManagerClient(self.name, job=self.here.job, token=self.here.token, role=role, timeout_s=timeout_s)

    def _let_go(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            with contextlib.suppress(HoldfastError, OSError):
                client.close()


class Protection(Service):
    """The host's parity service, and a thread that sends it the host topology, because its replies can be slow.

    Only the newest topology matters. It is sent again to a restarted process.
    """

    title = "protector"
    command = module_command("holdfast.ckpt.parity")
    patience_s = 10.0  # it runs at low priority, and a restart repeats any rebuild in progress

    def __init__(
        self, here: LocalJob, name: str, *, manager_socket: str, bind: str, on_refused: Callable[[str], None]
    ) -> None:
        """`on_refused(reason)` is called from another thread if parity memory cannot be reserved at job start."""
        super().__init__(here)
        self.name = name
        self.address = bind
        self._manager_socket = manager_socket
        self._on_refused = on_refused
        self._changed = threading.Condition()
        self._topology: Topology | None = None
        self._sent: Topology | None = None
        self._reserved = False
        self._closed = False
        self._trainer = 1
        self._restarts = False
        threading.Thread(target=self._send, name="holdfast-topology", daemon=True).start()

    def arguments(self) -> Sequence[str]:
        """See ckpt/parity/__main__.py. A restart takes the same port."""
        self._restarts = False
        fixed = ["--manager-socket", self._manager_socket, "--control", self.name, "--bind", self.address]
        return [*fixed, "--trainer", str(self._trainer)]

    def on_news(self, news: dict[str, Any]) -> None:
        """Record the listening address, and send the topology to the new process."""
        self.address = str(news["address"])
        with self._changed:
            self._sent = None
            self._changed.notify_all()

    def on_end(self, code: int) -> bool:
        """Whether the process was killed by restart()."""
        return self._restarts

    def answers(self) -> bool:
        """Whether it accepts a client."""
        try:
            ParityServiceClient(
                self.name, job=self.here.job, token=self.here.token, role="admin", timeout_s=1.0
            ).close()
        except HoldfastError, OSError:
            return False
        return True

    def follow(self, trainer: int) -> None:
        """Restart the process for the script's next trainer, whose step count starts over."""
        self._trainer = trainer
        self._restarts = True
        self.child.kill()  # it blocks SIGTERM and owns nothing

    def topology(self, topology: Topology) -> None:
        """Set the newest topology (any thread)."""
        with self._changed:
            self._topology = topology
            self._changed.notify_all()

    def close(self) -> None:
        """Kill the process. The parity itself is stored in the snapshot manager."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
        self.child.end(0.0)

    # ---- the sender thread ----------------------------------------------------------------------------

    def _send(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._closed or self._topology != self._sent)
                if self._closed:
                    return
                topology = self._topology
            assert topology is not None
            placement = placement_of(topology.placement) if topology.placement is not None else None
            try:
                with ParityServiceClient(self.name, job=self.here.job, token=self.here.token, role="agent") as client:
                    hosts = topology.parity_services
                    client.topology(topology.number, topology.me, hosts, placement, topology.replacements)
                    self._reserve(client, placement)
            except HoldfastError as error:
                with self._changed:
                    if self._changed.wait_for(lambda: self._closed, RETRY_S):
                        return
                if not isinstance(error, PeerLost):  # PeerLost is expected during a restart
                    job_log.warning(f"could not send the host topology to the parity service: {error}")
                continue
            with self._changed:
                self._sent = topology

    def _reserve(self, client: ParityServiceClient, placement: Placement | None) -> None:
        """Reserve parity memory at job start, or refuse the job. Later placements are best effort."""
        if placement is None or self._reserved:
            return
        try:
            client.reserve(placement)
        except SnapshotError as error:
            self._on_refused(f"{error}; {NO_ROOM_ADVICE}")
        self._reserved = True


class SaverProcess(Service):
    """The host's checkpoint saver. Its reports go to the event log, and its failures also to the terminal.

    Ranks never wait for it, and the agent waits for it only at the end of the job.
    """

    title = "saver"
    command = module_command(SAVER)
    patience_s = 10.0  # only if it is stopped: slow storage may keep it busy for any time

    def __init__(
        self,
        here: LocalJob,
        saving: Saving,
        *,
        manager_socket: str,
        world_size: int,
        events: Path,
        host: str = "",
        parity_socket: str = "",
        launch: str = "",
        is_first: bool = True,
    ) -> None:
        """`host` is this host's name in a multi-host job. With `launch`, the saver claims the folder.

        Missing model folders are completed by the first host, and by any that has committed a checkpoint.
        """
        super().__init__(here)
        self.on_folder_lost: Callable[[str], None] = lambda reason: None
        self._is_folder_lost = False
        assert saving.folder is not None
        self.page = here.saver_page
        SaverPage.create(self.page)
        self._saving = saving
        self._changed: Saving | None = None  # the settings of the next process
        self._arguments = partial(
            saver_arguments,
            manager_socket=manager_socket,
            page=self.page,
            keep=saving.keep,
            keep_best=saving.keep_best,
            world_size=world_size,
            host=host,
            parity_socket=parity_socket,
            launch=launch,
        )
        self._events = EventLog(events, stays_open=False)
        self._trainer = self._running = 1
        """Numbers of the script's current trainer and of the trainer that the running process saves."""
        self._waiting: list[int] = []  # the trainers that still need a saver, in order
        self._began = False
        self._closing_s = 0.0
        self._lost = self._finished = False
        self._last_failed = self._write_failed = self._saved = False
        self._unsaved_trainer = 0
        self._warned_of_grace = False
        self._announced_interval_s = 0.0
        self._announced_wait = False
        self._duty = SaveDuty.NONE
        self._exports = ExportNews()
        self._exports_missing = is_first
        self._saved_code: int | None = None
        """The process's exit code, if it has only model folders left to write."""
        self._unexported: str | None = None
        """Which model folder the process could not write, once it has tried them all."""
        self._is_signalled = False

    def arguments(self) -> Sequence[str]:
        """See ckpt/saver/__main__.py. The job's starting checkpoint applies only to the script's first trainer."""
        start = self._saving.start if self._running == 1 else NO_STEP
        own = ["--trainer", str(self._running), "--start", str(start), "--compression", self._saving.compression]
        own += ["--mtbf", str(self._saving.mtbf_s)]
        if self._saving.exports is not None:
            own += ["--export-dir", str(self._saving.exports), *["--export-missing"] * self._exports_missing]
            own += ["--export-every", interval_text(self._saving.export_every)]
            own += ["--export-dtype", self._saving.export_dtype]
        if self._saving.keep_every is not None:
            own += ["--keep-every", interval_text(self._saving.keep_every)]
        if self._saving.origin is not None:
            own += ["--origin", json.dumps(asdict(self._saving.origin))]
        fixed = self._arguments(folder=str(self._saving.folder), every=interval_text(self._saving.every))
        return [*fixed, "--grace", str(self._saving.grace_s), "--hash-seed", hash_seed(), *own]

    def on_start(self, pid: int) -> None:
        """Log the start. The event names the job, because other hosts identify the log by its first line."""
        self._began = True
        self._events.write({"event": "saver_started", "job": self.here.job, "pid": pid})

    def on_news(self, news: dict[str, Any]) -> None:
        """Record a written or failed checkpoint, and notify the user where needed."""
        if news["event"] == "folder_lost":
            self._is_folder_lost = True
            self._events.write(news)
            self.on_folder_lost(news["reason"])
            return
        if news["event"] == "only_exports_left":
            self._events.write(news)
            self._saved_code = news["code"]
        elif news["event"] == "exports_ended":
            self._events.write(news)
            self._unexported = news["missing"]
        elif news["event"].startswith("export_"):
            self._events.write(news)
            self._exports.announce(news, is_closing=bool(self._closing_s))
        elif news["event"] == "checkpoint_interval":
            self._events.write(news)
            self._announce_interval(news)
        else:
            self._on_checkpoint(news)

    def _announce_interval(self, news: dict[str, Any]) -> None:
        """Print the first automatic interval, and any that differs from the last printed one by a factor of two."""
        if (
            not self._closing_s
            and not self._announced_interval_s / 2 < news["seconds"] < 2 * self._announced_interval_s
        ):
            self._announced_interval_s = news["seconds"]
            every, cost, mtbf = (format_duration(news[name]) for name in ("seconds", "cost_seconds", "mtbf_seconds"))
            job_log.info(
                f"writing a checkpoint every {every}: each takes about {cost} from training, and a failure that "
                f"memory does not survive is expected every {mtbf}"
            )

    def _on_checkpoint(self, news: dict[str, Any]) -> None:
        self._exports_missing |= news["event"] == "checkpoint_written"
        first, storage = news.pop("first", True), news.pop("storage", False)
        if news["event"] != "checkpoint_untidy":
            self._last_failed = news["event"] == "checkpoint_failed"
            self._write_failed = self._last_failed and (storage or self._write_failed)
        self._events.write({"trainer": self._running, **news} if self._running > 1 else news)
        if news["event"] == "checkpoint_untidy":
            job_log.warning(f"step {news['step']} is saved, but the cleanup after it failed: {news['reason']}")
        elif news["event"] != "checkpoint_written":
            if first:
                then = "" if self._closing_s or self._duty else "; training continues"
                job_log.warning(f"could not save step {news['step']}: {news['reason']}{then}")
            elif self._closing_s and not self._lost:  # the reason was already reported, possibly hours ago
                self._lost = True
                job_log.warning(f"could not save the final step {news['step']} either")
        elif self._closing_s:
            took_s = time.monotonic() - self._closing_s
            how = "the same command" if self._saving.by_script or self._saving.asked else f"--resume {LATEST}"
            if self._saving.every == NEVER:
                how = f"--resume {as_typed(news['path'])}"
            advice = "" if self._finished else f"; resume with {how}"
            job_log.info(f"step {news['step']} saved in {took_s:.1f} s: {news['path']}{advice}")
        elif self._duty is SaveDuty.STOPPING:
            job_log.info(f"step {news['step']} saved: {news['path']}")
        elif self._duty is not SaveDuty.NONE:
            job_log.info(f"step {news['step']} saved by the surviving hosts: {news['path']}")
        elif self._saving.is_grace_given and news["seconds"] > self._saving.grace_s and not self._warned_of_grace:
            self._warned_of_grace = True
            job_log.warning(
                f"warning: saving step {news['step']} took {news['seconds']:.1f} s, longer than --checkpoint-grace "
                f"({self._saving.grace_s:g} s), so a stopped job may lose the steps since its last checkpoint; raise "
                "that option and the scheduler's grace period"
            )

    def on_end(self, code: int) -> bool:
        """Whether the process exited because of change(), or because its trainer is finished."""
        if self._apply_change():
            return True
        if code < 0 or self._running == self._trainer:
            return False
        self._next_trainer(code)
        return True

    def change(self, saving: Saving) -> None:
        """Replace the process by one with the script's folder, interval and compression, before the first step."""
        self._changed = saving
        if self.child.pid:
            self.child.write(LEAVE)
        else:
            self._apply_change()

    def _apply_change(self) -> bool:
        """Call while no process runs. Returns whether there was a change."""
        if self._changed is None:
            return False
        self._saving = self._changed
        self._changed = None
        with contextlib.suppress(ConfigError), contextlib.closing(SaverPage(self.page)) as page:
            page.forget_folder()
        return True

    def _next_trainer(self, code: int | None) -> None:
        """Handle the exit of an earlier trainer's saver. `code` is None if it ran out of time."""
        if code != 0:
            job_log.warning(f"the last state of the script's trainer {self._running} is not on disk")
            if code is None or self._last_failed:  # a trainer that did no step has nothing to save
                self._unsaved_trainer = self._running
        self._running, self._last_failed = self._waiting.pop(0), False

    def follow(self, trainer: int) -> None:
        """Switch to the script's next trainer.

        The running process writes the previous trainer's final state and exits. A new process then saves the new
        trainer's steps in a separate folder. Every trainer gets a process, even one that has finished by then.
        """
        self._trainer = trainer
        self._waiting.append(trainer)
        page = SaverPage(self.page)
        page.trainer = trainer
        page.close()

    def set_duty(self, duty: SaveDuty) -> None:
        """Pass on whether hosts are missing. If a cleaner has removed the page, a later call finds it restored."""
        if duty is not self._duty:
            with contextlib.suppress(ConfigError), contextlib.closing(SaverPage(self.page)) as page:
                page.duty = duty
                self._duty = duty

    def begin_final(self) -> None:
        """Start the final checkpoint of a stopped job whose snapshots no longer change. finish() must follow."""
        self._closing_s = time.monotonic()
        self.child.write(b"\n")

    def finish(
        self,
        patience_s: float = END_S,
        *,
        stall_s: float = 0.0,
        signals: StopSignals | None = None,
        finished: bool = False,
        exports: bool = False,
    ) -> bool:
        """Write the final checkpoint and stop the saver. Returns whether it reached the disk in time.

        Args:
            patience_s: How long the write may take in any case.
            stall_s: After that, it continues until it has made no progress for this long.
            signals: The stop signals, of which a second one ends the write.
            finished: The job completed, so no advice on resuming is printed.
            exports: Then wait for the model folders, within the same time and until any stop signal.
        """
        self._finished = finished
        code = None
        kills = 0
        began_s = time.monotonic()
        limit = WriteLimit(began_s + patience_s, stall_s)

        def left_s(started_s: float) -> float:
            now_s = time.monotonic()
            signals_s = signals.times_s if signals else ()
            found_s = limit.left_s(now_s, self._progress(), signals_s)
            if self._saved_code is not None:
                return 0.0 if signals_s else found_s
            if stall_s and found_s > 0 and now_s - began_s > GRACE_S and not self._announced_wait:
                self._announced_wait = True
                job_log.info("the last checkpoint is still being written; a further Ctrl-C abandons it")
            return max(found_s, started_s + 1.0 - now_s)

        while self._began:
            code = self._end_process(left_s, exports=exports)
            if self._apply_change():
                continue
            if code is not None and code < 0:
                awaited = "checkpoint" if self._saved_code is None else "model folder"
                job_log.warning(f"the saver ended ({describe_exit(code)}) before the last {awaited} was written")
                if (kills := kills + 1) < SAVER_KILLS_MAX:
                    continue
            if self._saved_code is not None:
                code = self._saved_code
            elif code is None:
                job_log.warning(f"the last checkpoint was not written within {time.monotonic() - began_s:.0f} s")
            if self._running == self._trainer:
                break
            self._next_trainer(code)
        self._is_signalled = bool(signals and signals.times_s)
        if self._saving.exports is not None and self._exports_missing and self._unexported is None:
            job_log.info(f"the next launch completes any model folder that is missing from {self._saving.exports}")
        self._saved = code == 0
        return self._saved

    def _end_process(self, left_s: Callable[[float], float], *, exports: bool) -> int | None:
        """Let one process finish. `left_s` gets the time at which this wait began. Returns as Child.end() does."""
        if not self.child.pid:  # a restart was pending
            self.child.start()
        self._closing_s = self._closing_s or time.monotonic()
        if exports and self._saving.exports is not None and self._running == self._trainer:
            self.child.write(EXPORT_LAST)
        return self.child.end_within(partial(left_s, time.monotonic()))

    def _progress(self) -> WriteProgress:
        with contextlib.suppress(ConfigError), contextlib.closing(SaverPage(self.page)) as page:
            return WriteProgress(page.busy_ns, dirty_bytes() if isinstance(self._saving.folder, Path) else 0)
        return WriteProgress()

    def on_disk(self, trained: int) -> OnDisk:
        """Describe the folder's contents after finish(). `trained` is the last step of this host's ranks."""
        assert self._saving.folder is not None
        start = self._saving.start if self._trainer == 1 else NO_STEP
        published = published_checkpoints(self.page, self._trainer) or set()  # a bucket may not answer now
        if isinstance(self._saving.folder, Path):
            published.clear()
        step = max([start, *published, *store_at(folder_of(self._saving.folder, self._trainer)).steps()])
        missing = f"the last state of trainer {self._unsaved_trainer}" if self._unsaved_trainer else ""
        if self._is_folder_lost:  # Its checkpoints may be another job's.
            return OnDisk(folder=str(self._saving.folder), write_failed=True, missing="this job's result")
        if not self._saved and trained > max(step, 0):
            missing = f"the state after step {trained}"
        disk = OnDisk(folder=str(self._saving.folder), step=step, write_failed=self._write_failed, missing=missing)
        if self._saving.exports is None or not self._exports_missing:
            return disk
        if self._unexported is None:
            unexported = f"the model folders in {self._saving.exports} are not all written"
            return replace(disk, unexported=unexported, is_export_stopped=self._is_signalled)
        if step <= 0 and self._trainer == 1:
            return replace(disk, unexported=f"it wrote no checkpoint, so {self._saving.exports} has no model folder")
        return replace(disk, unexported=self._unexported)
