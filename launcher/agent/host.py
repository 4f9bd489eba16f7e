"""Creates and connects everything that runs beside the ranks on one host. A spare has the same parts, but no ranks.

HostServices ─┬─ HostDaemons       coordinator, snapshot manager, checkpoint saver, parity service
              ├─ Loop (a thread)   supervisor, standbys, orders from the leader, liveness port
              └─ HostShutdown      stops all of the above in the right order
"""

import contextlib
import os
import secrets
import socket
import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Final

from holdfast.ckpt.remote.location import Place, locate
from holdfast.ckpt.saver.shared_page import newest_checkpoint
from holdfast.proto import env
from holdfast.proto.errors import ConfigError, HoldfastError, PeerLost
from holdfast.proto.log import job_log, print_without_waiting
from holdfast.proto.messages.agent import JobDone
from holdfast.proto.net.channel import verified
from holdfast.proto.net.tls.credentials import check_accepted, check_tls, tls_options
from holdfast.proto.recovery.save_duty import SaveDuty
from holdfast.proto.slow_storage import StorageQueue
from holdfast.runtime import registry

from .. import job_registry
from ..coordinator_client import ControlClient
from ..event_log import claim
from ..job_requests import Desk, perform
from ..messages import Host
from ..processes import become_subreaper
from .control.client import CoordinatorSession, Hooks
from .control.liveness_port import Ending, LivenessPort, farewell
from .control.protocol import OwnWait
from .event_loop import Loop
from .forkserver.standby_pool import StandbyPool
from .forkserver.warm_standbys import WarmStandbys
from .gpus import gpu_names, gpu_variables
from .host_daemons import HostDaemons
from .host_spec import Site, own_release
from .interfaces import interface_of
from .preemption import Preemption, TimeLimit
from .ranks.devices import HostDevices
from .ranks.supervisor import Supervisor
from .rendezvous.bootstrap import Bootstrap
from .run_context import LocalRun
from .services.checkpoint_options import refusal
from .shutdown import HostComponents, HostShutdown
from .telemetry.recorder import Recorder

FENCE_FRACTION: Final = 0.8
"""A host that hears no leader for this fraction of its lease kills its ranks, before other hosts assume that it has."""
STUCK_S: Final = 60.0
"""The event loop runs at least once a second. After this long without an iteration, the agent counts as stuck."""
DUTY_S: Final = 0.5
STATUS_S: Final = 2.0
GLOO: Final = "GLOO_SOCKET_IFNAME"


class HostServices:
    """Everything beside the ranks on this host. The constructor starts it, and `shutdown.close()` stops it.

    Args:
        run: What this invocation of `holdfast run` was asked to do.
        site: This host's position in the job.
        bootstrap: What the first host published, or None on the first host itself.
    """

    def __init__(self, run: LocalRun, site: Site, bootstrap: Bootstrap | None = None) -> None:
        print_without_waiting()
        self._registry_updates = StorageQueue(flushes_at_exit=False)
        self.run = run
        self.site = site
        self.job = job = bootstrap.job if bootstrap is not None else run.options.job
        run.use_folder_of(job)
        self._received = bootstrap
        run.seed = bootstrap.seed if bootstrap is not None else run.seed
        os.environ[env.SEED] = run.seed  # The coordinator passes it to the hosts that use --join.
        self.token = token = bootstrap.token if bootstrap is not None else run.admission.token
        check_tls(site.address, bootstrap.tls_options if bootstrap is not None else None)
        if bootstrap is not None:
            check_accepted(bootstrap.coordinator)
        run.admission.warn()
        if bootstrap is None and site.several:  # Any other host may belong to the job that owns the folder.
            run.saving = run.saving.once_free(run.seed)
        if bootstrap is None:
            run.saving = run.saving.intact()
        saving = run.saving.with_resume(bootstrap.resume, bootstrap.course) if bootstrap is not None else run.saving
        missing = max(0, site.max_hosts - site.hosts)
        self._max_ranks = bootstrap.max_ranks if bootstrap is not None else site.world_size + missing * site.capacity
        self.name = socket.gethostname()
        label = f"{self.name}-{site.index}" if site.index > 0 else self.name  # hosts may share a machine
        label += f"-{secrets.token_hex(3)}" if site.index < 0 else ""
        self._first_leader = bootstrap.coordinator if bootstrap is not None else ""
        self._cut_off = False
        self._trained_s = time.monotonic()
        self.endings: set[Ending] = set()
        """How the script has ended on other hosts, according to their farewell messages."""
        daemons = HostDaemons(
            job, token, site, run.options, saving, label=label, events=run.events, max_ranks=self._max_ranks
        )
        self._agent_socket = f"{job}-agent-{label}"
        self._parts = HostComponents(
            daemons,
            Loop(lambda error: self.supervisor.on_crash(error)),
            Preemption(run.options.preemption_file, run.options.preemption_command),
        )
        self.shutdown = HostShutdown(job, run, site, self._parts)
        try:
            why = refusal(saving.folder, job, token, bootstrap)
            if why and site.index < 0:
                raise ConfigError(why)
            self._start()
            run.hooks = registry.agent_hooks(os.environ | self.environment(0))
            run.host = self
            if why:
                self.supervisor.refuse(why)
        except BaseException:
            self.shutdown.close()
            raise

    @property
    def index(self) -> int:
        """This host's number, or -1 until the leader has assigned one."""
        return self._parts.session.index if self._parts.session is not None else -1

    @property
    def supervisor(self) -> Supervisor:
        """The supervisor of this host's ranks."""
        assert self._parts.supervisor is not None
        return self._parts.supervisor

    @property
    def session(self) -> CoordinatorSession:
        """The stream to the leader."""
        assert self._parts.session is not None
        return self._parts.session

    def bootstrap(self) -> Bootstrap:
        """The information that other hosts need to join the job."""
        saving = self._parts.daemons.saving
        spawner = self.supervisor.spawner
        return Bootstrap(
            self.job,
            self.token,
            self._first_leader,
            self.name,
            self.site.world_size,
            resume=saving.encoded_resume(),
            course=saving.course,
            checkpoints=saving.by_option,
            max_ranks=self._max_ranks,
            tls_options=tls_options(),
            seed=self.run.seed,
            import_settings=spawner.settings,
            training_since=spawner.training_since or spawner.first_hello,
        )

    def environment(self, incarnation: int) -> dict[str, str]:
        """The variables that every rank of this host gets in addition to torchrun's."""
        options, site, daemons = self.run.options, self.site, self._parts.daemons
        max_ranks = self._max_ranks if self._max_ranks > site.world_size else 0
        variables = {
            env.JOB: self.job,
            env.SEED: self.run.seed,
            **gpu_variables(os.environ),
            env.TOKEN: self.token,
            env.AGENT: self._agent_socket,
            env.COORDINATOR: self.supervisor.spawner.coordinator,
            env.INCARNATION: str(incarnation),
            env.RUN_DIR: str(self.run.folder or ""),
            **replace(options, max_ranks=max_ranks).environment(),
            env.ADDRESS: site.address,
            env.HOST: str(site.index),
        }
        # By default Gloo resolves the host's own name, which may be 127.0.1.1 or, in a one-host job, a public address.
        if (site.several or self.run.local) and GLOO not in os.environ and (interface := interface_of(site.address)):
            variables[GLOO] = interface
        if daemons.parity_service is not None:
            variables[env.PARITY_SERVICE] = daemons.parity_service.name
        variables[env.SNAPSHOT_MANAGER] = daemons.manager.name
        variables[env.SAVER] = str(daemons.local.saver_page)
        if daemons.saver is not None:
            variables[env.CHECKPOINTS] = str(daemons.saving.folder)
        if daemons.saving.exports is not None:
            variables[env.EXPORT_DIR] = str(daemons.saving.exports)
        if daemons.saving.resume is not None:
            variables[env.RESUME] = daemons.saving.encoded_resume()
        if daemons.saving.implied:
            variables[env.IMPLIED] = " ".join(daemons.saving.implied)
        variables[env.SETUP_RECORDS] = str(daemons.local.directory)
        if self.run.handover:
            variables[env.HANDOVER] = self.run.handover
        if options.resume_step and not daemons.saving.course.has_parent:
            variables[env.RESUME_STEP] = options.resume_step
        return variables | daemons.saving.course.environment()

    def close_for_new_hosts(self) -> None:
        """Stop everything, because the rendezvous changed the hosts of an unprotected job."""
        self.run.host = None  # a signal that arrives from here on stops the job
        self.shutdown.close()
        self.run.fork_server, self.run.saved = None, False

    # ---- the RunningHost interface (any thread) -------------------------------------------------------

    @property
    def ending(self) -> bool:
        """Whether this host has begun to shut down, and may be writing its last checkpoint."""
        return self.shutdown.started

    @property
    def protects(self) -> bool:
        """Whether a rank has begun to protect its state."""
        return self.supervisor.managed

    def is_alive(self) -> bool:
        """Whether the agent is still monitoring its ranks, or is shutting down."""
        return self.ending or time.monotonic() - self._parts.loop.turned_at < STUCK_S

    def why_stalled(self) -> str | None:
        """What the leader says that the job waits for. Empty if its ranks are stalled, and None if it trains."""
        beat = self.session.last_beat
        return beat.wait if beat.wait or beat.stalled else None

    def own_wait(self) -> OwnWait | None:
        """What this host is waiting for, if no leader can say so."""
        return None if self.ending or "finished" in self.endings else self.session.own_wait()

    def is_cut_off(self) -> bool:
        """Whether no leader with a quorum has been heard for a host lease. The answer is fixed once the host closes."""
        if not self.shutdown.closed and self._parts.session is not None:
            self._cut_off = self._parts.session.silence_s > self.run.options.host_lease_s
        return self._cut_off

    def leading(self) -> tuple[Bootstrap, list[str]] | None:
        """How to join the job, and the liveness ports of its hosts. None unless this host's coordinator leads."""
        session, own = self._parts.session, self._parts.daemons.coordinator
        if session is None or session.address != own.address or self.is_cut_off():
            return None
        return replace(self.bootstrap(), coordinator=own.address), session.liveness_ports

    def status(self) -> dict[str, Any] | None:
        """The job's status. None unless this host's coordinator leads and answers."""
        with (
            contextlib.suppress(PeerLost),
            ControlClient(self._parts.daemons.coordinator.address, self.token) as client,
        ):
            status = client.status(STATUS_S)
            checkpoint = newest_checkpoint(self._parts.daemons.local.saver_page)
            return None if status.get("standby") else status | {"checkpoint": checkpoint}
        return None

    def end(self, error: HoldfastError | None) -> None:
        """Make this host exit with `error`, or with None because the job has finished."""
        if error is None:
            self.supervisor.on_order(JobDone())
        else:
            self.supervisor.end(error)

    # ---- start-up -------------------------------------------------------------------------------------

    def _start(self) -> None:
        site, parts, daemons = self.site, self._parts, self._parts.daemons
        become_subreaper()
        # A folder named after the job belongs to it, even while a network file system does not show its first line.
        if site.leads or not self.run.default_folder:
            claim(daemons.events, self.job, fresh=site.leads)
        daemons.log_lineage(daemons.saving.lineage_events())
        daemons.coordinator.child.start()
        cleanup = []
        with contextlib.suppress(ConfigError):  # _register() warns
            cleanup = [job_registry.path_of(self.job)] if site.leads else []
        # A job that started on one host gets its first parity in mid-run. A problem then is logged, not fatal.
        daemons.start_others(cleanup, job_log.warning if site.hosts == 1 else lambda why: self.supervisor.refuse(why))
        self._first_leader = self._first_leader or daemons.coordinator.address
        devices = HostDevices(self.name, site.capacity, gpu_names(os.environ), self.run.folder)
        parts.session = self._make_session(devices)
        parts.supervisor = Supervisor(parts.loop, parts.session, self.run.options, self.name, devices)
        self._connect(parts.supervisor)
        self._start_standbys(parts.supervisor)
        if self._register(self._first_leader) and (moved := job_registry.relocation()):
            job_log.warning(f"warning: {moved}")
        self._start_threads()

    def _make_session(self, devices: HostDevices) -> CoordinatorSession:
        site, parts, daemons = self.site, self._parts, self._parts.daemons
        if site.several:
            parts.liveness_port = LivenessPort(parts.loop, site.address, self._on_probe)
        me = Host(
            index=site.index,
            name=self.name,
            address=site.address,
            liveness_port=parts.liveness_port.address if parts.liveness_port is not None else "",
            coordinator=daemons.coordinator.address,
            parity_service=daemons.parity_service.address if daemons.parity_service is not None else "",
            capacity=site.capacity,
            gpus=len(devices.gpus),
            bad_devices=devices.load(),
            domain=self.run.options.domain,
            release=own_release(),
        )
        hooks = Hooks(
            on_order=lambda order: self.supervisor.on_order(order),
            on_leader=lambda address: parts.loop.post(lambda: self._on_new_leader(address)),
            on_fenced=lambda: self.supervisor.fence("the other hosts declared this host lost"),
        )
        lease_ns = int(self.run.options.host_lease_s * 1e9)
        return CoordinatorSession(me=me, token=self.token, world_size=site.world_size, hooks=hooks, lease_ns=lease_ns)

    def _connect(self, supervisor: Supervisor) -> None:
        """Register the callbacks between the supervisor and the daemons."""
        daemons = self._parts.daemons
        supervisor.listen(self._agent_socket, daemons.pids)
        supervisor.on_coordinator_moved(self._first_leader)
        if self.site.several:
            supervisor.several_hosts(self.run.options.host_lease_s * FENCE_FRACTION)
            supervisor.relay_by(daemons.coordinator.address)
        if daemons.parity_service is not None:
            supervisor.on_topology = daemons.parity_service.topology
        supervisor.on_trainer = daemons.follow
        supervisor.on_checkpoints = partial(daemons.enable_checkpoints, self._parts.loop)
        daemons.on_folder_lost = supervisor.refuse
        supervisor.held = daemons.manager.held
        supervisor.spawner.on_started = daemons.manager.rank_started
        daemons.manager.ranks = supervisor.pids
        daemons.coordinator.hears = lambda address: self.session.hears(address)
        daemons.coordinator.on_moved = self._on_own_coordinator_restarted

    def _start_standbys(self, supervisor: Supervisor) -> None:
        options = self.run.options
        if self._received is not None and self.site.index < 0:
            supervisor.spawner.training_since = self._received.training_since
            if self._received.import_settings is not None:
                supervisor.spawner.settings = self._received.import_settings
        if options.standbys and self.site.python:
            supervisor.spawner.pool = StandbyPool(
                self._parts.loop,
                target=options.standbys,
                preload=options.preload,
                settings=supervisor.spawner.settings or {},
                argv=self.site.argv,
                environment={**os.environ},
                on_ready=self._parts.daemons.manager.rank_started,
                on_change=supervisor.on_pool_change,
                early=self.run.fork_server,
                on_start_over=supervisor.spawner.stop_waiting,
            )
            if self.run.postpones_standbys:
                supervisor.spawner.pool.postpone()
            else:
                supervisor.spawner.pool.start()
            if options.warm_standbys:
                supervisor.spawner.warm = WarmStandbys(self._parts.loop, self.session.send)
            return
        if options.warm_standbys:
            job_log.warning("warning: with --numa-binding, warm standbys need OMP_NUM_THREADS to be set")
        if self.run.fork_server is not None:
            self.run.fork_server.close()  # the fork server that was started early is not needed

    def _start_threads(self) -> None:
        run, parts = self.run, self._parts
        if run.events is not None:
            parts.recorder = Recorder(run.events, self.job, self.name, lambda: self.index, self.site.hosts)
            self.supervisor.on_process = parts.recorder.follow
        parts.daemons.watch(parts.loop)
        parts.preemption.start(parts.loop, run.signals)
        TimeLimit(
            run.end_time,
            parts.daemons.stop_s,
            has_state=lambda: self.supervisor.view().managed,
            is_ending=lambda: self.ending,
        ).start(parts.loop, run.signals)
        self.session.start(self._first_leader)
        parts.desk = Desk(self._desk_folders, self._reply)
        parts.desk.start()
        parts.loop.repeat(1.0, self._restore_directory)
        if self.site.several:
            parts.loop.repeat(DUTY_S, self._pass_save_duty)
        parts.loop.start()

    # ---- requests from other machines (the desk's thread) ---------------------------------------------

    def _desk_folders(self) -> set[Place]:
        daemons = self._parts.daemons
        experiment = self.run.options.experiment
        if self.session.address != daemons.coordinator.address or self.is_cut_off():
            return set()
        folders = (daemons.saving.folder, self.run.folder, locate(experiment).absolute() if experiment else None)
        return {folder for folder in folders if folder is not None}

    def _reply(self, request: Mapping[str, Any]) -> dict[str, Any]:
        daemons = self._parts.daemons
        with ControlClient(daemons.coordinator.address, self.token) as client:
            reply = perform(client, request, daemons.local.saver_page)
        places = {"events": str(self.run.events or ""), "checkpoint_dir": str(daemons.saving.folder or "")}
        return {**reply, "job": self.job, **places}

    # ---- callbacks (loop thread) ----------------------------------------------------------------------

    def _restore_directory(self) -> None:
        if not self.shutdown.closed:
            self._parts.daemons.restore_directory()

    def _pass_save_duty(self) -> None:
        """Have the saver save a job that lacks hosts, once the ranks have snapshotted their last step."""
        duty = self.session.save_duty()
        saver = self._parts.daemons.saver
        if duty.trains:
            self._trained_s = time.monotonic()
            duty = SaveDuty.STOPPING if self.shutdown.awaits_ranks else duty
        if self._parts.daemons.parity_service is None and not duty.trains:
            duty = SaveDuty.NONE  # Nothing can be decoded.
        waited_s = time.monotonic() - self._trained_s
        is_early = duty is SaveDuty.WAITING and self.supervisor.awaits_last_snapshot(waited_s)
        if saver is not None and not is_early:
            saver.set_duty(duty)

    def _on_probe(self, message: str) -> None:
        for ending in ("finished", "failed"):
            if message == farewell(self.token, ending):
                self.endings.add(ending)
        self.session.probed(verified(self.token, message))

    def _on_own_coordinator_restarted(self, address: str) -> None:
        self.session.moved(address)
        if self.site.several:
            self.supervisor.relay_by(address)
        if self.site.hosts == 1 and self.session.address == address:
            self._on_new_leader(address)

    def _on_new_leader(self, address: str) -> None:
        self.supervisor.on_coordinator_moved(address)
        self._registry_updates.submit(partial(self._register, address))

    def _register(self, address: str) -> bool:
        try:
            job_registry.publish(self.job, address, self.token, self.run.events, self._parts.daemons.local.saver_page)
        except (OSError, ConfigError) as error:  # a full disk or a logout; training does not need the entry
            job_log.warning(f"holdfast status on this host will not find the coordinator at {address}: {error}")
            return False
        return True
