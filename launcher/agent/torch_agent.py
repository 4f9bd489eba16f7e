"""A subclass of torch's elastic agent that replaces single ranks and forks them from the fork server.

In a managed job, one in which a rank has sent a hello on the agent socket, a lost rank is replaced while the others
keep running. Other jobs behave as under torchrun. The first ranks are fresh processes. Later ones are forked
where possible, so that they need not import torch.

    torchrun's loop ──▶ _start_workers ──▶ start the host's services, let torch start the ranks, attach the supervisor
                    ──▶ _monitor_workers ─▶ managed: HEALTHY during a replacement; otherwise torch's own result
                    ──▶ _shutdown ───────▶ stop replacing, let torch terminate the ranks, stop the services

The command line, environment, rendezvous, logs, error files, signals and exit codes remain torch's. `holdfast run`
checks at start-up that the overridden private methods exist.
"""

import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any, cast

from torch.distributed.elastic.agent.server.api import RunResult, WorkerGroup, WorkerState
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing.api import SignalException, SubprocessContext
from torch.distributed.elastic.rendezvous import RendezvousHandler

from . import torch_compat
from .forkserver.fresh import fresh_start
from .forkserver.run_script import Assignment
from .forkserver.standby_pool import Standby
from .host import HostServices
from .host_spec import Site
from .ranks.spawner import Program, may_fork, python_argv
from .rendezvous.bootstrap import (
    ALONE,
    MEETING,
    PLAIN,
    admit_spares,
    announce,
    is_awaited,
    own_address,
    publish,
    receive,
)
from .rendezvous.handler import AgentRendezvous
from .rendezvous.loopback import LOOPBACK, UNSHARED_STORE, bound_store
from .restarts import Restarts
from .run_context import LocalRun
from .startup_guard import StartupGuard


class HoldfastAgent(LocalElasticAgent):
    """The agent that `holdfast run` gives to torchrun in place of `LocalElasticAgent`."""

    def __init__(self, *args: Any, run: LocalRun, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._local_run = run
        self._host: HostServices | None = None
        self._epoch = 0
        self._restarts = Restarts()
        self._rank_store: Any = None
        self._left_rendezvous = False
        self._stopped = False  # by a signal
        self._restarting = False
        spec = self.get_worker_group().spec
        # The store that c10d would open for the ranks, or that rank 0 opens otherwise, listens on all addresses.
        self._opens_rank_store = run.local and not run.ranks_open_store and spec.rdzv_handler.get_backend() == "c10d"
        self._guard = StartupGuard(run.options, protects=run.options.protect)
        # torch restarts all ranks when a host is waiting, but a managed job keeps its surviving ranks.
        self._handler = AgentRendezvous(
            spec.rdzv_handler, lambda waiting: 0 if self._managed() else waiting() or self._awaited()
        )
        spec.rdzv_handler = cast("RendezvousHandler", self._handler)

    def _invoke_run(self, *args: Any, **kwargs: Any) -> RunResult:
        with self._guard.running():
            result = super()._invoke_run(*args, **kwargs)
        if not self._managed():
            self._guard.say_farewell("failed" if result.is_failed() else "finished")
        return result

    def _rendezvous(self, worker_group: WorkerGroup) -> None:
        self._guard.watch(None)
        unshared = {UNSHARED_STORE: "1"} if self._opens_rank_store else {}
        with self._guard.rendezvous(self._handler.join_timeout), torch_compat.extra_environment(unshared):
            super()._rendezvous(worker_group)
        if self._opens_rank_store:  # a new one for each start, so that ranks do not read the addresses of dead ranks
            self._rank_store = bound_store(LOOPBACK, 0, is_master=True, wait_for_workers=False)
            group: Any = worker_group
            group.master_addr, group.master_port = LOOPBACK, self._rank_store.port

    def _awaited(self) -> bool:
        site = self._host.site if self._host is not None else None
        return site is not None and site.several and site.hosts == 1 and is_awaited(self._restarts.store)

    def _managed(self) -> bool:
        return self._host is not None and self._host.supervisor.view().managed

    def _start_workers(self, worker_group: WorkerGroup) -> dict[int, Any]:
        spec = worker_group.spec
        sharing = {UNSHARED_STORE: "0"} if self._rank_store is not None else {}
        if not isinstance(spec.entrypoint, str):
            with torch_compat.extra_environment(sharing):
                return super()._start_workers(worker_group)  # type: ignore[no-any-return]
        with self._guard.exchange():
            same = self._restarts.same_hosts(worker_group, self._host)
        if not same and self._host is not None:
            self._host.close_for_new_hosts()
            self._host = None
        self._host = self._host or self._open_host(worker_group)
        self._guard.may_restart = self._remaining_restarts > 0
        self._guard.watch(self._host)
        if self._host.site.leads and self._host.site.several:
            phase = ALONE if self._host.site.hosts == 1 else PLAIN
            publish(self._restarts.store, self._host.bootstrap(), phase, self._local_run.admission)
        supervisor = self._host.supervisor
        ours = self._host.environment(self._epoch) | sharing
        supervisor.attached = False
        standbys = supervisor.spawner.first_standbys(spec.local_world_size) if self._host.site.python else []
        with (
            self._local_run.signals.held(),  # torch passes a signal on only once it has started all ranks
            supervisor.lock,
            torch_compat.extra_environment(ours),
            _forked(standbys, supervisor.spawner.on_started),
        ):
            pids: dict[int, Any] = super()._start_workers(worker_group)
            context = self._pcontext
            if isinstance(context, SubprocessContext):
                programs = {local_rank: self._program(context, local_rank, ours) for local_rank in pids}
                torch_compat.before_close(context, partial(self._settle, self._host))
                supervisor.attach(context.subprocess_handlers, worker_group.workers, programs, self._epoch)
        self._epoch += 1
        return pids

    def _open_host(self, worker_group: WorkerGroup) -> HostServices:
        spec, options, admission = worker_group.spec, self._local_run.options, self._local_run.admission
        assert isinstance(spec.entrypoint, str)
        python = python_argv(spec.entrypoint, tuple(spec.args))
        site = Site(
            index=int(worker_group.group_rank or 0),
            hosts=int(worker_group.group_world_size or 1),
            world_size=int(worker_group.workers[0].world_size),
            capacity=spec.local_world_size,
            address="127.0.0.1",
            python=python is not None and may_fork(torch_compat.numa_options(spec)),
            argv=python[0] if python is not None else (),
            max_hosts=options.max_hosts,
        )
        if site.several:
            site = replace(site, address=own_address(options.local_address, options.endpoint))
        with self._guard.exchange():
            if site.several:
                admission.agree(self._restarts.gather)
            bootstrap = None if site.leads else receive(self._restarts.store, admission)
        return HostServices(self._local_run, site, bootstrap)

    def _leave_rendezvous(self) -> None:
        """Stop using torch's rendezvous, which would log an error every few seconds once the first host is lost."""
        assert self._host is not None
        admit_spares(self.get_worker_group().store, self._host.bootstrap(), self._local_run.admission)
        self._handler.detach()

    def _exit_barrier(self) -> None:
        if not self._managed():  # a managed job ends on all hosts at once
            self._guard.watch(None)
            super()._exit_barrier()  # type: ignore[no-untyped-call]

    def _program(self, context: Any, local_rank: int, ours: dict[str, str]) -> Program:
        arguments = tuple(str(argument) for argument in context.args[local_rank])
        return Program(
            command=(context.entrypoint, *arguments),
            environment={**os.environ, **ours, **context.envs[local_rank]},
            stdout=context.stdouts[local_rank],
            stderr=context.stderrs[local_rank],
            error_file=context.error_files[local_rank],
            python=python_argv(context.entrypoint, arguments),
            numa_options=torch_compat.numa_options(self.get_worker_group().spec),
            virtual_local_rank=self.get_worker_group().spec.virtual_local_rank,
        )

    def _monitor_workers(self, worker_group: WorkerGroup) -> RunResult:
        if self._host is None:
            return super()._monitor_workers(worker_group)  # type: ignore[no-any-return]
        supervisor = self._host.supervisor
        supervisor.status.changing.wait(4 * supervisor.watcher.rest_s)  # torch checks ten times a second
        result = self._check_workers(worker_group, self._host)
        if result.is_failed() and not self._managed():
            self._guard.rank_failed()
        return result

    def _check_workers(self, worker_group: WorkerGroup, host: HostServices) -> RunResult:
        supervisor = host.supervisor
        with supervisor.lock:
            view = supervisor.view()
            if view.stop is not None:
                raise view.stop
            if view.good:
                supervisor.freeze()
                values = {worker.global_rank: None for worker in worker_group.workers}
                return RunResult(state=WorkerState.SUCCEEDED, return_values=values)
            if view.managed and not view.ended:
                if host.site.several and not self._left_rendezvous:
                    self._left_rendezvous = True
                    self._leave_rendezvous()
                elif self._local_run.local and not host.site.several:  # No other host could need its heartbeats.
                    self._handler.detach()
                return RunResult(state=WorkerState.HEALTHY)
            if view.managed:
                self._remaining_restarts = 0  # replacements have taken the place of torch's restarts
            result = super()._monitor_workers(worker_group)
            if result.state is WorkerState.HEALTHY and not view.managed and self._guard.wants_restart:
                result = RunResult(state=WorkerState.UNHEALTHY)
            if result.state is not WorkerState.HEALTHY:
                supervisor.freeze()  # torch has terminated the other ranks, so a late hello changes nothing
            return result  # type: ignore[no-any-return]

    def _restart_workers(self, worker_group: WorkerGroup) -> None:
        self._guard.watch(None)
        with self._guard.exchange():
            announce(worker_group.store, MEETING)
        super()._restart_workers(worker_group)

    def _stop_workers(self, worker_group: WorkerGroup) -> None:
        if self._host is not None:
            self._host.supervisor.freeze()
        self._restarting = True
        try:
            super()._stop_workers(worker_group)
        finally:
            self._restarting = False

    def _shutdown(self, death_sig: signal.Signals = signal.SIGTERM, *args: Any, **kwargs: Any) -> None:
        if self._restarting:  # the host's services outlive the ranks
            return super()._shutdown(death_sig, *args, **kwargs)
        self._stopped = isinstance(sys.exception(), SignalException)
        try:
            if self._stopped and self._managed():
                assert self._host is not None
                self._host.shutdown.hand_over(death_sig)
            if self._host is not None:
                self._host.supervisor.freeze()
            super()._shutdown(death_sig, *args, **kwargs)
        finally:
            if self._host is not None:
                self._host.shutdown.close()

    def _settle(self, host: HostServices, number: signal.Signals, timeout: int) -> int:
        """Before torch terminates the ranks of a managed job, let them snapshot their newest state."""
        if not self._managed():
            return timeout
        host.supervisor.freeze()
        return min(timeout, host.shutdown.settle(number, stopped=self._stopped))


@contextlib.contextmanager
def _forked(standbys: list[Standby], on_started: Callable[[int], None]) -> Iterator[None]:
    """Make torch start its ranks in these standbys, and any remaining ranks as fresh processes.

    For each fresh process, `on_started` is called with 0 before it starts and then with its pid.
    """

    def start(start_fresh: Callable[..., Any], **given: Any) -> Any:
        while standbys:
            python = python_argv(given["entrypoint"], given["args"])
            assert python is not None
            argv, is_module = python
            cpus = torch_compat.numa_cpus(given["local_rank_id"], given.get("numa_options"))
            assignment = Assignment({**os.environ, **given["env"]}, list(argv), is_module, os.getcwd(), cpus)
            logs = {"stdout": given["stdout"] or "", "stderr": given["stderr"] or ""}
            if (handler := standbys.pop().become(given["local_rank_id"], assignment, **logs)) is not None:
                return handler
        on_started(0)
        command, environment = fresh_start((given["entrypoint"], *map(str, given["args"])), os.environ | given["env"])
        fresh = start_fresh(**given | {"args": command[1:], "env": environment})
        on_started(fresh.proc.pid)
        return fresh

    try:
        with torch_compat.wrap_process_start(start):
            yield
    finally:
        for standby in standbys:
            standby.discard()
