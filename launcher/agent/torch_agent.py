"""torch's elastic agent, with two changes: a lost rank of a managed job is replaced alone, the others live on; and
Python programs are forked from the zygote where it can be had, so that torch is imported once and not by each rank.

    torchrun's loop ──▶ _start_workers ──▶ services up, ranks started by torch, handed to the Supervisor
                    ──▶ _monitor_workers ─▶ managed? HEALTHY while a replacement is under way : torch's own
                    ──▶ _shutdown ───────▶ no more replacements, torch ends the ranks, the services end

Everything else (command line, environment, rendezvous, logs, error files, signals, exit codes) stays torch's.
Managed means that a rank has said hello on the agent socket; other jobs get stock behaviour. The private
parts of torch that are used are checked at start (`self_test`). Not here: who is replaced (supervisor.py), what
runs beside the ranks (site.py).
"""

from __future__ import annotations

import contextlib
import importlib
import os
import signal
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any, Final

from torch.distributed.elastic.agent.server.api import RunResult, WorkerGroup, WorkerState
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent
from torch.distributed.elastic.multiprocessing.api import SignalException, SubprocessContext

from .forkserver.import_env import protects_state
from .forkserver.run_script import Assignment
from .forkserver.standby_pool import Standby
from .host import HostServices, Site
from .ranks.spawner import Program, python_argv
from .rendezvous.bootstrap import ALONE, MANAGED, MEETING, PLAIN, announce, is_awaited, own_address, publish, receive
from .restarts import Restarts
from .run_context import LocalRun
from .startup_guard import StartupGuard

multiprocessing: Any = importlib.import_module("torch.distributed.elastic.multiprocessing.api")

_NEEDED: Final = {
    multiprocessing: ("get_subprocess_handler",),
    LocalElasticAgent: (
        "_invoke_run",
        "_rendezvous",
        "_start_workers",
        "_monitor_workers",
        "_shutdown",
        "_stop_workers",
        "_exit_barrier",
    ),
    SubprocessContext: ("_start", "_poll", "_close", "close", "pids"),
}


def self_test() -> str | None:
    """What of torch's private parts is not as expected, or None."""
    for owner, names in _NEEDED.items():
        missing = [name for name in names if not hasattr(owner, name)]
        if missing:
            return f"torch's {owner.__name__} has no {', '.join(missing)}"
    return None


class HoldfastAgent(LocalElasticAgent):
    """See the module's docstring."""

    def __init__(self, *args: Any, run: LocalRun, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._local_run = run
        self._host: HostServices | None = None
        self._epoch = 0
        self._restarts = Restarts()
        self._left = False  # torch's rendezvous
        self._stopped = False  # by a signal
        spec = self._worker_group.spec
        python = python_argv(spec.entrypoint, tuple(spec.args)) if isinstance(spec.entrypoint, str) else None
        protects = python is not None and protects_state(python[0][0], is_module=python[1])
        self._guard = StartupGuard(run.options, protects=protects)
        handler = spec.rdzv_handler
        waiting = handler.num_nodes_waiting
        # torch restarts all workers when a node waits; a managed job keeps its survivors.
        handler.num_nodes_waiting = lambda: 0 if self._managed() else waiting() or self._awaited()  # type: ignore[method-assign]

    def _invoke_run(self, *args: Any, **kwargs: Any) -> RunResult:
        with self._guard.running():
            result = super()._invoke_run(*args, **kwargs)
        if not self._managed():
            self._guard.say_farewell("failed" if result.is_failed() else "finished")
        return result

    def _rendezvous(self, worker_group: WorkerGroup) -> None:
        self._guard.watch(None)
        with self._guard.rendezvous(worker_group.spec.rdzv_handler):
            super()._rendezvous(worker_group)

    def _awaited(self) -> bool:
        site = self._host.site if self._host is not None else None
        return site is not None and site.several and site.hosts == 1 and is_awaited(self._restarts.store)

    def _managed(self) -> bool:
        return self._host is not None and self._host.supervisor.view().managed

    def _start_workers(self, worker_group: WorkerGroup) -> dict[int, Any]:
        spec = worker_group.spec
        if not isinstance(spec.entrypoint, str):
            return super()._start_workers(worker_group)  # type: ignore[no-any-return]
        if self._host is not None and self._host.memory is not None:
            self._host.memory.restart()
        with self._guard.exchange():
            same = self._restarts.same_hosts(worker_group, self._host, self._local_run.saving.asked)
        if not same and self._host is not None:
            self._host.make_way()
            self._host = None
        self._host = self._host or self._open_host(worker_group)
        self._guard.may_restart = self._remaining_restarts > 0
        self._guard.watch(self._host)
        if self._host.site.leads and self._host.site.several:
            publish(self._restarts.store, self._host.bootstrap(), ALONE if self._host.site.hosts == 1 else PLAIN)
        self._restarts.begin(self._host)
        supervisor, ours = self._host.supervisor, self._host.environment(self._epoch)
        supervisor.attached = False
        standbys = supervisor.starter.first_standbys(spec.local_world_size) if self._host.site.python else []
        with supervisor.locked(), _environment(ours), _forked(standbys, supervisor.starter.on_started):
            pids: dict[int, Any] = super()._start_workers(worker_group)
            context = self._pcontext
            if isinstance(context, SubprocessContext):
                programs = {local_rank: self._program(context, local_rank, ours) for local_rank in pids}
                self._end_gently(context)
                supervisor.attach(context.subprocess_handlers, worker_group.workers, programs, self._epoch)
        self._epoch += 1
        return pids

    def _open_host(self, worker_group: WorkerGroup) -> HostServices:
        spec, options = worker_group.spec, self._local_run.options
        assert isinstance(spec.entrypoint, str)
        site = Site(
            index=int(worker_group.group_rank or 0),
            hosts=int(worker_group.group_world_size or 1),
            world_size=int(worker_group.workers[0].world_size),
            capacity=spec.local_world_size,
            address="127.0.0.1",
            python=python_argv(spec.entrypoint, tuple(spec.args)) is not None and spec.numa_options is None,
            max_hosts=options.max_hosts,
        )
        if site.several:
            site = replace(site, address=own_address(options.local_address, options.endpoint))
        with self._guard.exchange():
            bootstrap = None if site.leads else receive(self._restarts.store)
        return HostServices(self._local_run, site, bootstrap)

    def _leave_rendezvous(self) -> None:
        """The first host may go, and torch's rendezvous with it: nobody is to complain of that every few seconds."""
        announce(self._worker_group.store, MANAGED)
        self._restarts.close()
        handler: Any = self._worker_group.spec.rdzv_handler
        if hasattr(handler, "_stop_heartbeats"):
            handler._stop_heartbeats()
        handler.shutdown = lambda: True

    def _exit_barrier(self) -> None:
        if not self._managed():  # a managed job has ended for all of its hosts at once
            self._guard.watch(None)
            super()._exit_barrier()  # type: ignore[no-untyped-call]

    def _program(self, context: Any, local_rank: int, ours: dict[str, str]) -> Program:
        arguments = tuple(str(argument) for argument in context.args[local_rank])
        command: tuple[str, ...] = (context.entrypoint, *arguments)
        python = python_argv(context.entrypoint, arguments)
        if self._worker_group.spec.numa_options is not None:
            from torch.numa.binding import _maybe_wrap_command_args_with_numa_binding

            python = None
            command = tuple(
                _maybe_wrap_command_args_with_numa_binding(
                    command, gpu_index=local_rank, numa_options=self._worker_group.spec.numa_options
                )
            )
        return Program(
            command=command,
            environment={**os.environ, **ours, **context.envs[local_rank]},
            stdout=context.stdouts[local_rank],
            stderr=context.stderrs[local_rank],
            error_file=context.error_files[local_rank],
            python=python,
        )

    def _monitor_workers(self, worker_group: WorkerGroup) -> RunResult:
        if self._host is None:
            return super()._monitor_workers(worker_group)  # type: ignore[no-any-return]
        result, memory = self._look_at_workers(worker_group, self._host), self._host.memory
        if result.is_failed() and not self._managed():
            self._guard.rank_failed()
        if memory is not None and result.state is WorkerState.HEALTHY:
            memory.tidy()
            self._restarts.mirror()
        elif memory is not None and result.state is WorkerState.SUCCEEDED:
            memory.ended_well = True
        return result

    def _look_at_workers(self, worker_group: WorkerGroup, host: HostServices) -> RunResult:
        supervisor = host.supervisor
        with supervisor.locked():
            view = supervisor.view()
            if view.stop is not None:
                raise view.stop
            if view.good:
                supervisor.freeze()
                values = {worker.global_rank: None for worker in worker_group.workers}
                return RunResult(state=WorkerState.SUCCEEDED, return_values=values)
            if view.managed and not view.ended:
                if host.site.several and not self._left:
                    self._left = True
                    self._leave_rendezvous()
                return RunResult(state=WorkerState.HEALTHY)
            if view.managed:
                self._remaining_restarts = 0  # replacing was our restart: what is lost now is lost
            result = super()._monitor_workers(worker_group)
            if result.state is WorkerState.HEALTHY and not view.managed and self._guard.wants_restart:
                result = RunResult(state=WorkerState.UNHEALTHY)
            if result.state is not WorkerState.HEALTHY:
                supervisor.freeze()  # torch has ended the others: a hello that comes now changes nothing
            return result  # type: ignore[no-any-return]

    def _restart_workers(self, worker_group: WorkerGroup) -> None:
        self._guard.watch(None)
        with self._guard.exchange():
            announce(worker_group.store, MEETING)
        super()._restart_workers(worker_group)

    def _stop_workers(self, worker_group: WorkerGroup) -> None:
        if self._host is not None:
            self._host.supervisor.freeze()
        super()._shutdown()

    def _shutdown(self, death_sig: signal.Signals = signal.SIGTERM, timeout: int = 30) -> None:
        self._stopped = isinstance(sys.exception(), SignalException)
        try:
            if self._stopped and self._managed():
                assert self._host is not None
                self._host.hand_over(death_sig)
            if self._host is not None:
                self._host.supervisor.freeze()
            super()._shutdown(death_sig, timeout)
        finally:
            self._restarts.close()
            if self._host is not None:
                self._host.close()

    def _end_gently(self, context: SubprocessContext) -> None:
        """Whenever torch ends the ranks of a managed job, have them keep their newest state first."""
        stock, host = context.close, self._host
        assert host is not None

        def close(death_sig: signal.Signals | None = None, timeout: int = 30) -> None:
            if self._managed():
                host.supervisor.freeze()
                timeout = min(timeout, host.settle(death_sig or signal.SIGTERM, stopped=self._stopped))
            stock(death_sig, timeout)

        context.close = close  # type: ignore[method-assign]


@contextlib.contextmanager
def _forked(standbys: list[Standby], started: Callable[[int], None]) -> Iterator[None]:
    """Let torch start its ranks in these; the rest, if any, as fresh processes.

    `started` is told of each fresh one: 0 before it starts, then its pid.
    """
    stock = multiprocessing.get_subprocess_handler

    def fresh(**given: Any) -> Any:
        started(0)
        handler = stock(**given)
        started(handler.proc.pid)
        return handler

    def become(**given: Any) -> Any:
        python = python_argv(given["entrypoint"], given["args"])
        assert python is not None
        argv, is_module = python
        assignment = Assignment({**os.environ, **given["env"]}, list(argv), is_module, os.getcwd())
        logs = {"stdout": given["stdout"] or "", "stderr": given["stderr"] or ""}
        while standbys:
            handler = standbys.pop().become(given["local_rank_id"], assignment, **logs)
            if handler is not None:
                return handler
        return fresh(**given)

    multiprocessing.get_subprocess_handler = become if standbys else fresh
    try:
        yield
    finally:
        multiprocessing.get_subprocess_handler = stock
        for standby in standbys:
            standby.discard()


@contextlib.contextmanager
def _environment(added: dict[str, str]) -> Iterator[None]:
    """Our variables in this process' environment, from which torch copies the ranks'.

    As Python shows it, and no further: gRPC's threads read the real one, and to change it meanwhile is a SIGSEGV.
    """
    everything: Any = os.environ
    shown: dict[bytes, bytes] = everything._data
    ours = {os.fsencode(name): os.fsencode(value) for name, value in added.items()}
    before = {name: shown[name] for name in ours.keys() & shown.keys()}
    shown |= ours
    try:
        yield
    finally:
        for name in ours:
            del shown[name]
        shown |= before
