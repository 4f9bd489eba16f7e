"""A host of the job: everything that runs beside its ranks, from the first start to the end of the job.

    HostServices ── coordinator (one leads, the others stand by) ── snapshot manager ── saver ── protector
              └── loop thread: supervisor, standbys, the stream to the coordinator in charge, the liveness port

A spare has the same, only no ranks yet. Not here: how torchrun starts ranks (torch_agent.py), supervision
(supervisor.py). Invariant: after close() nothing of it is left, whatever had been started.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import secrets
import shutil
import signal
import socket
import tempfile
import time
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.ipc.sockets import interface_of
from holdfast.ckpt.memory.deadlines import allowance_s
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.proto import env
from holdfast.proto.address import join
from holdfast.proto.errors import ConfigError, HoldfastError, PeerLost
from holdfast.proto.ids import NO_STEP

from .. import job_registry as registry
from ..coordinator_client import ControlClient
from ..event_log import claim
from ..messages import Host
from ..processes import as_typed, become_subreaper, kill_leaders, tell
from .control.client import CoordinatorSession, Hooks
from .control.liveness_port import Ending, LivenessPort, farewell
from .event_loop import Loop
from .forkserver.standby_pool import StandbyPool
from .memory_dir.folder import KEPT, MemoryFolder
from .preemption import Preemption
from .ranks.supervisor import Supervisor
from .rendezvous.bootstrap import Bootstrap
from .run_context import LocalRun
from .services.checkpoint_options import END_S, LATEST, OWN, Saving, mark, refusal
from .services.daemons import Coordinator, Protection, SaverProcess, SnapshotManager
from .services.process import LocalJob, Service
from .telemetry.recorder import Recorder

log = logging.getLogger(__name__)
GLOO: Final = "GLOO_SOCKET_IFNAME"
FENCE_PART: Final = 0.8
"""Part of the lease after which a host that hears no coordinator ends its ranks: before the others count on it."""
SETTLE_PART: Final = 0.25
"""Part of the grace of a job that is stopped in which its ranks may finish a step that somebody was told of."""
OWN_END_PART: Final = 0.5
"""Part of it for scripts that want to end by themselves."""
DRAIN_PART: Final = 0.5
"""Part of it in which other hosts must take this one's ranks. If they do not, the rest is for saving."""
SERVE_PART: Final = 0.4
"""Further part for which a host whose ranks were taken offers their state."""
STUCK_S: Final = 60.0
"""The agent's loop comes round every second; after this it counts as stuck."""
STATUS_S: Final = 2.0
OWN_HOSTS: Final = f"{OWN}.hosts"
"""File with the number of hosts that the job had when it saved HOLDFAST_MEMORY."""


@dataclass(frozen=True, slots=True)
class Site:
    """What this host is in the job. `index` -1: it has no ranks yet and waits to be given some."""

    index: int
    hosts: int  # that the job starts with
    world_size: int
    capacity: int  # ranks it is meant for
    address: str  # where the other hosts reach it
    python: bool  # whether standbys can run the program
    max_hosts: int = 0  # that an elastic job may have

    @property
    def leads(self) -> bool:
        """Whether its coordinator is the first in charge."""
        return self.index == 0

    @property
    def several(self) -> bool:
        """Whether the job has other hosts, or may get some. If not, everything listens on loopback."""
        return max(self.hosts, self.max_hosts) > 1 or self.index < 0


class HostServices:
    """Everything beside the ranks on this host, from the first start to the end of the job."""

    def __init__(self, run: LocalRun, site: Site, bootstrap: Bootstrap | None = None) -> None:
        """`bootstrap`: what the first host published; None on the first host itself."""
        self.run = run
        self.site = site
        self.job = bootstrap.job if bootstrap is not None else run.options.job
        run.use_folder_of(self.job)
        self.token = bootstrap.token if bootstrap is not None else run.token
        self.saving = run.saving.as_told(bootstrap.resume) if bootstrap is not None else run.saving
        missing = max(0, site.max_hosts - site.hosts)
        self._max_ranks = bootstrap.max_ranks if bootstrap is not None else site.world_size + missing * site.capacity
        self.name = socket.gethostname()
        self.directory = Path(tempfile.mkdtemp(prefix="holdfast-"))
        self._here = LocalJob(self.job, self.token, self.directory)
        SaverPage.create(self._here.saver_page)
        self._page = self._here.saver_page.open("rb")  # for _restore_directory()
        self._address = bootstrap.coordinator if bootstrap is not None else ""
        self._events = run.events or self.directory / "events.jsonl"
        self._label = f"{self.name}-{site.index}" if site.index > 0 else self.name  # hosts may share a machine
        self._label += f"-{secrets.token_hex(3)}" if site.index < 0 else ""
        self._socket_name = f"{self.job}-agent-{self._label}"
        given = ["--options", run.options.encoded(), "--world-size", str(site.world_size), "--hosts", str(site.hosts)]
        given += ["--events", str(self._events), *([] if site.leads else ["--standby"])]
        given += ["--max-ranks", str(self._max_ranks)]
        self._coordinator = Coordinator(self._here, (site.leads and run.options.bind) or join(site.address, 0), given)
        self._smp = SnapshotManager(self._here, f"{self.job}-smp-{self._label}")
        self._protection: Protection | None = None
        self._saver: SaverProcess | None = None
        self._cut_off = False
        self._supervisor: Supervisor | None = None
        self._recorder: Recorder | None = None
        self._loop = Loop(lambda error: self.supervisor.on_crash(error))
        self._session: CoordinatorSession | None = None
        self._preemption = Preemption(run.options.preemption_file, run.options.preemption_command)
        self._liveness_port: LivenessPort | None = None
        self.endings: set[Ending] = set()
        """How the script has ended on other hosts, from their farewells."""
        self.memory: MemoryFolder | None = None
        self._closed = self._handed_over = self._idle = False
        self._deadline: float | None = None  # of a run that is stopped
        try:
            why = refusal(self.saving.folder, self.job, self.token, bootstrap)
            if why and site.index < 0:
                raise ConfigError(why)
            self._start()
            run.host = self
            if why:
                self.supervisor.refuse(why)
        except BaseException:
            self.close()
            raise

    @property
    def index(self) -> int:
        """Number of this host; -1 until a coordinator in charge knows it."""
        return self._session.index if self._session is not None else -1

    @property
    def supervisor(self) -> Supervisor:
        """The supervisor of this host's ranks."""
        assert self._supervisor is not None
        return self._supervisor

    @property
    def session(self) -> CoordinatorSession:
        """The stream to the coordinator in charge."""
        assert self._session is not None
        return self._session

    def bootstrap(self) -> Bootstrap:
        """What the other hosts must know to take part."""
        saving = self.saving
        return Bootstrap(
            self.job,
            self.token,
            self._address,
            self.name,
            self.site.world_size,
            resume=saving.told(),
            checkpoints=saving.by_option,
            max_ranks=self._max_ranks,
        )

    @property
    def ending(self) -> bool:
        """Whether this host has begun to end, and may be writing its last checkpoint."""
        return self._closed or self._deadline is not None

    def is_alive(self) -> bool:
        """Whether the agent still watches its ranks, or has no need to (any thread)."""
        return self.ending or time.monotonic() - self._loop.turned_at < STUCK_S

    def is_cut_off(self) -> bool:
        """Whether no coordinator with a quorum was heard for a lease; once closed, as it was then (any thread)."""
        if not self._closed and self._session is not None:
            self._cut_off = self._session.silence_s > self.run.options.host_lease_s
        return self._cut_off

    def leading(self) -> tuple[Bootstrap, list[str]] | None:
        """How to join the job, and its hosts' liveness ports, if this host's coordinator is in charge (any thread)."""
        session, own = self._session, self._coordinator
        if session is None or session.address != own.address or self.is_cut_off():
            return None
        return replace(self.bootstrap(), coordinator=own.address), session.liveness_ports

    def status(self) -> dict[str, Any] | None:
        """What this host's coordinator knows of the job, if it is in charge and answers (any thread)."""
        with contextlib.suppress(PeerLost), ControlClient(self._coordinator.address, self.token) as client:
            found = client.status(STATUS_S)
            return None if found.get("standby") else found
        return None

    def end(self, error: HoldfastError) -> None:
        """This host ends with that error (any thread)."""
        self.supervisor.end(error)

    def _watch_time_limit(self) -> None:
        """Stop a grace before the scheduler does: what it allows after its own SIGTERM is not known here."""
        left_s = self.run.end_time - time.time()
        if left_s > self.saving.grace_s or not (self.supervisor.view().managed or self._has_own()):
            self._loop.later(1.0, self._watch_time_limit)
        elif not self.ending:
            tell(f"the allocation ends in {left_s:.0f} s: stopping")
            os.kill(os.getpid(), signal.SIGTERM)

    def _restore_directory(self) -> None:
        """Cleaners of /tmp remove what is some days old. Processes that start later need the page that others map."""
        with contextlib.suppress(OSError):  # who needs it will tell
            if not self.directory.exists():
                self.directory.mkdir(0o700)
            if not self._here.saver_page.exists():
                self._here.saver_page.symlink_to(f"/proc/{os.getpid()}/fd/{self._page.fileno()}")
        if not self._closed:
            self._loop.later(1.0, self._restore_directory)

    def _has_own(self) -> bool:
        return self.memory is not None and any(self.memory.held().values())

    def _start(self) -> None:
        options, site = self.run.options, self.site
        become_subreaper()
        # A folder with the job's name is the job's, also while a network file system does not show its first line.
        if site.leads or not self.run.default_folder:
            claim(self._events, self.job, anew=site.leads)
        self._coordinator.child.start()
        self.memory = self._make_memory()
        self._smp.cleanup += [self.memory.root] if self.memory is not None else []
        self._smp.cleanup += [registry.path_of(self.job)] if site.leads else []
        self._smp.child.start()
        if self.saving.folder is not None:
            self._saver = self._make_saver(self.saving)
        if site.several and options.redundancy != "none":
            self._protection = Protection(
                self._here,
                f"{self.job}-protect-{self._label}",
                smp=self._smp.name,
                bind=join(site.address, 0),
                # A job that began alone gets its first parity in mid-run, which is no time to refuse it.
                on_refused=tell if site.hosts == 1 else lambda why: self.supervisor.refuse(why),
            )
        self._smp.child.await_up()
        if self._saver is not None:
            self._saver.child.start()  # nobody waits for it
        if self._protection is not None:
            self._protection.child.start()
            self._protection.child.await_up()
        self._coordinator.child.await_up()
        self._address = self._address or self._coordinator.address
        self._session = self._make_session()
        self._supervisor = Supervisor(self._loop, self._session, options, self.name)
        self._connect(self._supervisor)
        registry.publish(self.job, self._address, self.token, self.run.events)
        self._run(self._session)

    def _make_memory(self) -> MemoryFolder | None:
        founds = self.site.index >= 0
        try:
            self.memory = memory = self.run.memory or MemoryFolder(self.job, number=max(0, self.site.index))
            memory.kept, memory.hosts = 1 if self.site.hosts == 1 else KEPT, self.site.hosts
            if self.run.memory is None and self.saving.folder is not None and self.saving.asked == LATEST and founds:
                _resume_own(memory, self.saving.folder)
        except OSError as error:
            log.info("%s is not set: %s", env.MEMORY, error)  # few scripts ask for it
            return None
        return memory

    def make_way(self) -> None:
        """Torchrun's rendezvous has given a job without protected state other hosts: all ends but HOLDFAST_MEMORY."""
        self.run.memory, self.memory = self.memory, None
        if self.run.memory is not None:
            self.run.memory.move()
        self.run.host = None  # a signal that comes now stops the job
        self.close()
        self.run.zygote, self.run.saved = None, False

    def _make_saver(self, saving: Saving) -> SaverProcess:
        site = self.site
        if site.leads and site.several and saving.folder is not None:
            mark(saving.folder, self.job, self.token)
        host, size = self._label if site.several else "", site.world_size
        return SaverProcess(self._here, saving, smp=self._smp.name, world_size=size, events=self._events, host=host)

    def _save_for_script(self, folder: str, every: int | None) -> None:
        """A rank's protect() names a folder for checkpoints (the loop's thread)."""
        if self._saver is None:
            self.saving = replace(self.saving, folder=Path(folder), every=every or self.saving.every, by_script=True)
            self._saver = self._make_saver(self.saving)
            self._saver.child.start()
            self._saver.child.watch(self._loop)

    def _make_session(self) -> CoordinatorSession:
        options, site = self.run.options, self.site
        if site.several:
            self._liveness_port = LivenessPort(self._loop, site.address, self._probed)
        me = Host(
            index=site.index,
            name=self.name,
            address=site.address,
            liveness_port=self._liveness_port.address if self._liveness_port is not None else "",
            coordinator=self._coordinator.address,
            protector=self._protection.address if self._protection is not None else "",
            capacity=site.capacity,
            domain=options.domain,
        )
        hooks = Hooks(
            on_order=lambda order: self.supervisor.on_order(order),
            on_leader=lambda address: self._loop.post(lambda: self._led_from(address)),
            on_fenced=lambda: self.supervisor.fence("this host was given up by the others"),
        )
        return CoordinatorSession(me=me, token=self.token, world_size=site.world_size, hooks=hooks)

    def _probed(self, message: str) -> None:
        for ending in ("finished", "failed"):
            if message == farewell(self.token, ending):
                self.endings.add(ending)
        self.session.probed(message)

    def _connect(self, supervisor: Supervisor) -> None:
        """Tell supervisor and services of each other, and start the standbys."""
        options, starter = self.run.options, supervisor.starter
        supervisor.listen(self._socket_name, lambda: [service.child.pid for service in self._services()])
        supervisor.on_coordinator_moved(self._address)
        if self.site.several:
            supervisor.several_hosts(options.host_lease_s * FENCE_PART)
            supervisor.relay_by(self._coordinator.address)
        if self._protection is not None:
            supervisor.on_topology = self._protection.topology
        supervisor.on_trainer = [part.follow for part in (self._saver, self._protection) if part is not None]
        supervisor.on_checkpoints, supervisor.held = self._save_for_script, self._smp.held
        starter.on_started, self._smp.ranks = self._smp.rank_started, supervisor.pids
        self._coordinator.on_moved = self._moved
        if options.standbys and self.site.python:
            starter.pool = StandbyPool(
                self._loop,
                target=options.standbys,
                preload=options.preload,
                settings=self.run.settings,
                environment={**os.environ},
                on_ready=self._smp.rank_started,
                on_change=supervisor.on_pool_change,
                early=self.run.zygote,
            )
            starter.pool.start()
        elif self.run.zygote is not None:
            self.run.zygote.close()  # nobody will ask it for anything

    def _services(self) -> list[Service]:
        found = (self._coordinator, self._smp, self._protection, self._saver)
        return [service for service in found if service is not None]

    def _run(self, session: CoordinatorSession) -> None:
        if self.run.events is not None:
            self._recorder = Recorder(self.run.events, self.job, self.name, lambda: self.index, self.site.hosts)
            self.supervisor.on_process = self._recorder.follow
        for service in self._services():
            service.child.watch(self._loop)
        self._preemption.start(self._loop)
        if time.time() + self.saving.grace_s < self.run.end_time < math.inf:  # else every run would stop at once
            self._watch_time_limit()
        session.start(self._address)
        self._loop.later(1.0, self._restore_directory)
        self._loop.start()

    def _moved(self, address: str) -> None:
        """Our own coordinator was restarted, and listens there."""
        assert self._session is not None
        self._session.moved(address)
        if self.site.several:
            self.supervisor.relay_by(address)
        if self.site.hosts == 1 and self._session.address == address:
            self._led_from(address)

    def _led_from(self, address: str) -> None:
        """The coordinator in charge listens there."""
        self.supervisor.on_coordinator_moved(address)
        try:
            registry.publish(self.job, address, self.token, self.run.events)
        except (OSError, ConfigError) as error:  # a full disk, a logout: training does not need the entry
            tell(f"holdfast status on this host will not find the coordinator at {address}: {error}")

    def environment(self, epoch: int) -> dict[str, str]:
        """What every rank of this host finds in its environment besides torchrun's."""
        options = self.run.options
        found = {
            env.JOB: self.job,
            env.TOKEN: self.token,
            env.AGENT: self._socket_name,
            env.COORDINATOR: self.supervisor.starter.coordinator,
            env.INCARNATION: str(epoch),
            env.FAULTS: options.faults,
            env.RUN_DIR: str(self.run.folder or ""),
            **options.recovering.environment(),
        }
        found[env.ADDRESS] = self.site.address
        found[env.HOST] = str(self.site.index)
        # Gloo asks for the address of the host's own name, which many systems say is 127.0.1.1.
        if self.site.several and GLOO not in os.environ and (interface := interface_of(self.site.address)):
            found[GLOO] = interface
        if self._protection is not None:
            found[env.PROTECTOR] = self._protection.name
        found[env.SMP] = self._smp.name
        found[env.SAVER] = str(self._here.saver_page)
        if self._saver is not None:
            found[env.CHECKPOINTS] = str(self.saving.folder)
        if self.saving.resume is not None:
            found[env.RESUME] = self.saving.told()
        if self.memory is not None:
            found[env.MEMORY] = str(self.memory.path)
        if options.min_ranks:
            found[env.MIN_RANKS] = str(options.min_ranks)
        if self._max_ranks > self.site.world_size:
            found[env.MAX_RANKS] = str(self._max_ranks)
        if options.zero:
            found[env.ZERO] = options.zero
        return found

    def hand_over(self, number: signal.Signals) -> None:
        """On SIGTERM to a host of an elastic job, have the other hosts go on without it. Call before freeze().

        Returns at once if too few hosts stay, as when all get the signal. The grace counts from here.
        """
        if number is not signal.SIGTERM or not (self.site.several and self.run.options.min_ranks):
            return
        assert self._session is not None
        grace_s = self.saving.grace_s
        self._begin_grace()
        self.supervisor.keep_training()
        self._handed_over = self._session.leave(grace_s * DRAIN_PART, grace_s * SERVE_PART)

    def _begin_grace(self) -> None:
        if self._recorder is not None:
            self._recorder.stopping()
        left_s = self.run.end_time - time.time()  # a notice of the time limit may come minutes before it
        self._deadline = self._deadline or time.monotonic() + max(self.saving.grace_s, left_s if left_s < END_S else 0)

    def settle(self, number: signal.Signals, *, stopped: bool) -> int:
        """The job ends, its ranks do not: bring them to where nothing that they told is lost.

        Returns how many seconds those may take that want to end by themselves.
        """
        grace_s = self.saving.grace_s
        if stopped:
            self._begin_grace()
        self.supervisor.watcher.settle(grace_s * SETTLE_PART, number, others=stopped and self.site.several)
        return max(1, int(grace_s * OWN_END_PART))

    def _save(self, finished: bool) -> None:
        """The newest state, once the ranks are gone: by the saver that there is, else by one for this alone."""
        run, smp = self.run, self._smp
        if self._deadline is None:
            patience_s = END_S + allowance_s(sum(half.nbytes for half in smp.halves()))
        else:
            patience_s = max(1.0, self._deadline - time.monotonic())
        if self._handed_over:
            run.saved = True  # on the other hosts
            if self._saver is not None:
                self._saver.child.end(0.0)
        elif self._saver is not None:
            run.saved = self._saver.finish(patience_s, finished=finished)
            run.disk = self._saver.on_disk(self._supervisor.step if self._supervisor is not None else NO_STEP)
        elif self._idle:
            run.saved = True  # a spare that was not needed has lost nothing
        elif finished or self._has_others():
            return  # who ended well has had the time to save what it wants to keep
        elif self.saving.rescue and run.folder is not None and run.events is not None and (halves := smp.halves()):
            run.saved = True  # if there is no new step
            if any(half.step > max(self.saving.start, 0) for half in halves):
                saver = self._make_saver(self.saving.into(run.folder))
                saver.child.start()
                run.saved = saver.finish(patience_s)

    def _has_others(self) -> bool:
        return self.site.hosts != 1 or (self._session is not None and len(self._session.liveness_ports) > 1)

    def _save_own(self) -> None:
        if self.memory is not None and (saved := save_own(self.memory, self.saving, self.run.folder)) is not None:
            protected = self._supervisor is not None and self._supervisor.view().managed
            self.run.saved = saved and (self.run.saved or not protected)
            if not saved and self.saving.folder is not None:
                self.run.disk = replace(self.run.disk, write_failed=True, missing=f"the checkpoint in {env.MEMORY}")

    def close(self) -> None:
        """End everything; harmless to repeat. After the ranks have ended: the socket is their lifeline."""
        if self._closed:
            return
        self._closed = True
        self._idle = self.site.index < 0 and self._supervisor is not None and not self._supervisor.has_ranks
        finished = self._supervisor is None or self._supervisor.finished
        with contextlib.ExitStack() as stack:
            # Run in reverse order, each whatever the others do.
            stack.callback(self._end_records, finished)  # last: nothing that saves state waits for a report
            stack.callback(shutil.rmtree, self.directory, ignore_errors=True)
            stack.callback(self._page.close)
            stack.callback(registry.remove, self.job)
            if self.memory is not None:
                stack.callback(self.memory.close)
            stack.callback(self._kill_unknown)
            stack.callback(self._smp.close)
            stack.callback(self._save_own)
            # A host that is stopped leaves the job only once it has saved: the others, which may not be stopped, or not
            # yet, then keep that step and write their part, instead of going back to what they can recover.
            stopped = self._deadline is not None
            if not stopped:
                stack.callback(self._save, finished)
            for part in (self._protection, self._coordinator, self._liveness_port, self._preemption, self._session):
                if part is not None:
                    stack.callback(part.close)
            if finished and self._session is not None and self._session.address == self._coordinator.address:
                stack.callback(self._session.await_others, self.run.options.host_lease_s)
            if stopped:
                stack.callback(self._save, finished)
            if self._supervisor is not None:
                stack.callback(self._supervisor.close)
            stack.callback(self._restore_directory)
            stack.callback(self._loop.stop)

    def _end_records(self, finished: bool) -> None:
        if self._recorder is not None:
            outcome = "finished" if finished else "failed" if self._deadline is None else "stopped"
            leads = self.supervisor.starter.coordinator == self._coordinator.address
            self._recorder.close(outcome, leads=leads, deadline=self._deadline)

    def _kill_unknown(self) -> None:
        if self._supervisor is not None and not self._supervisor.attached:
            kill_leaders(())  # a signal came while torch was starting ranks: it lost count of them


def save_own(memory: MemoryFolder, saving: Saving, run: Path | None) -> bool | None:
    """Copy what the script has written to memory to --checkpoint-dir; without one to `run`, unless the job ended well.

    Returns whether it is on disk; None if there was nothing to copy.
    """
    folder = saving.folder or (run if saving.rescue and not memory.ended_well else None)
    if folder is None or not memory.path.is_dir():
        return None
    try:
        path = memory.copy_to(_own_checkpoints(folder, memory.number))
        for writer in () if memory.ended_well else memory.held().keys() - {memory.number}:
            mirrored = memory.copy_to(_own_checkpoints(folder, writer), writer)  # that host may be lost
            path = path or mirrored
        if path is None:
            return None
        if memory.hosts > 1 or (folder / OWN_HOSTS).exists():
            (folder / OWN_HOSTS).write_text(str(memory.hosts))
    except OSError as error:
        tell(f"the checkpoint in {env.MEMORY} is lost: {error}")
        return False
    again = f"; go on with --checkpoint-dir {as_typed(folder)} --resume latest"
    tell(f"{path.name} saved: {path}{'' if memory.ended_well else again}")
    return True


def _resume_own(memory: MemoryFolder, folder: Path) -> None:
    """Undo save_own(). Raises ConfigError if no host would read some part; parts of an earlier, larger job are left."""
    hosts = memory.hosts
    with contextlib.suppress(FileNotFoundError, ValueError):
        hosts = int((folder / OWN_HOSTS).read_text())
    if any(_own_checkpoints(folder, host).is_dir() for host in range(memory.hosts, hosts)):
        raise ConfigError(f"{folder} has checkpoint parts of {hosts} hosts: resume on as many, not {memory.hosts}")
    if memory.number < hosts:
        memory.fill(_own_checkpoints(folder, memory.number))


def _own_checkpoints(folder: Path, host: int) -> Path:
    """Where those are on disk that the script wrote to HOLDFAST_MEMORY on that host."""
    return folder / (f"{OWN}-{host}" if host else OWN)
