"""One test for each patch of torch. Each runs torch's own code, so it fails if torch stops using what is patched."""

import logging
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from torch.distributed import HashStore
from torch.distributed.elastic.agent.server.api import RunResult, SimpleElasticAgent, WorkerState
from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, Std, api, start_processes
from torch.distributed.elastic.rendezvous import RendezvousParameters, c10d_rendezvous_backend, static_tcp_rendezvous
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import create_handler
from torch.distributed.launcher.api import LaunchConfig, launch_agent

from holdfast.launcher.agent import torch_compat
from holdfast.launcher.agent.rendezvous.handler import AgentRendezvous


class Reached(BaseException):
    """Raised by a replacement to show that torch called it."""


def reached(*args: Any, **kwargs: Any) -> Any:
    raise Reached


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Any]]:
    """Start a shell command as torch starts a rank."""
    monkeypatch.setenv("TORCHELASTIC_SIGNALS_TO_HANDLE", "SIGTERM")
    before, contexts = signal.getsignal(signal.SIGTERM), []

    def start_rank(command: str) -> Any:
        logs = DefaultLogsSpecs(log_dir=str(tmp_path), redirects=Std.ALL)
        contexts.append(start_processes("rank", "/bin/sh", {0: ("-c", command)}, {0: {}}, logs))
        return contexts[-1]

    yield start_rank
    for context in contexts:
        context.close()
    signal.signal(signal.SIGTERM, before)


def static_parameters(**config: Any) -> RendezvousParameters:
    return RendezvousParameters("static", "127.0.0.1:0", "job", 1, 1, rank=0, **config)


def c10d_handler(**config: Any) -> Any:
    store = HashStore()
    backend = c10d_rendezvous_backend.C10dRendezvousBackend(store, "job")
    return create_handler(store, backend, RendezvousParameters("c10d", "", "job", 1, 1, "127.0.0.1", **config))


def test_torchrun_creates_the_replacement_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCHELASTIC_SIGNALS_TO_HANDLE", "")  # launch_agent() sets it
    config = LaunchConfig(
        1,
        1,
        1,
        logs_specs=DefaultLogsSpecs(log_dir=str(tmp_path)),
        run_id="job",
        rdzv_backend="static",
        rdzv_endpoint="127.0.0.1:0",
        rdzv_configs={"rank": 0},
    )
    with torch_compat.use_agent(reached), pytest.raises(Reached):
        launch_agent(config, "/bin/true", [])


def test_torch_installs_the_replacement_signal_handler(start: Any) -> None:
    with torch_compat.use_signal_handler(reached):
        start("true")
    assert signal.getsignal(signal.SIGTERM) is reached


def test_the_line_for_each_terminated_rank_is_hidden(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    logger, records = logging.getLogger(api.__name__), list[logging.LogRecord]()
    monkeypatch.setattr(logger, "filters", [])
    monkeypatch.setattr(logger, "callHandlers", records.append)
    start("exec sleep 100").close()
    assert len(records) == 1
    torch_compat.hide_closing_signal_logs()
    start("exec sleep 100").close()
    assert len(records) == 1


def test_torch_starts_ranks_through_the_wrapper(start: Any) -> None:
    seen: dict[str, Any] = {}

    def wrapper(original: Any, **arguments: Any) -> Any:
        seen.update(arguments, handler=original(**arguments))
        return seen["handler"]

    with torch_compat.wrap_process_start(wrapper):
        context = start("true")
    assert seen.keys() >= {"entrypoint", "args", "env", "stdout", "stderr", "local_rank_id"}
    assert context.subprocess_handlers == {0: seen["handler"]}


def test_ranks_get_the_extra_variables_but_the_c_environment_does_not(start: Any) -> None:
    check = 'test "$EXTRA_FOR_RANKS" = 1'
    with torch_compat.extra_environment({"EXTRA_FOR_RANKS": "1"}):
        context = start(check)
        assert subprocess.run(["/bin/sh", "-c", check], check=False).returncode == 1
    assert not context.wait(period=0.01).is_failed()
    assert "EXTRA_FOR_RANKS" not in os.environ


def test_torch_calls_the_close_hook_when_a_rank_fails(start: Any) -> None:
    context, calls = start("exit 1"), []
    torch_compat.before_close(context, lambda number, timeout: calls.append((number, timeout)) or 1)
    assert context.wait(period=0.01).is_failed()
    assert calls == [(signal.SIGTERM, 30)]


def test_the_logs_of_a_handler_can_be_closed_without_ending_its_process(start: Any) -> None:
    context = start("exec sleep 100")
    logs = {Path(context.stdouts[0]).resolve(), Path(context.stderrs[0]).resolve()}
    assert logs <= {path.resolve() for path in Path("/proc/self/fd").iterdir()}
    torch_compat.close_logs(context.subprocess_handlers[0])
    assert not logs & {path.resolve() for path in Path("/proc/self/fd").iterdir()}
    assert context.subprocess_handlers[0].proc.poll() is None


def bind_to(cpus: set[int], monkeypatch: pytest.MonkeyPatch) -> Any:
    """Options for which torch chooses these CPUs."""
    binding = pytest.importorskip("torch.numa.binding")
    monkeypatch.setattr(binding, "_get_logical_cpus_to_bind_to", lambda **_: cpus)
    monkeypatch.setattr(shutil, "which", lambda name: name)
    return binding.NumaOptions(binding.AffinityMode.NODE)


def test_a_fresh_rank_is_bound_by_numactl(monkeypatch: pytest.MonkeyPatch) -> None:
    allowed = os.sched_getaffinity(0)
    command = torch_compat.numa_bound(("python", "a.py"), 0, bind_to({min(allowed)}, monkeypatch))
    assert command[-2:] == ("python", "a.py")
    assert command[:2] == ("numactl", f"--physcpubind={min(allowed)}")
    assert os.sched_getaffinity(0) == allowed


def test_both_rendezvous_backends_open_the_replacement_store(monkeypatch: pytest.MonkeyPatch) -> None:
    for backend in (c10d_rendezvous_backend, static_tcp_rendezvous):
        monkeypatch.setattr(backend, "TCPStore", backend.TCPStore)  # restores it afterwards
    torch_compat.use_store(reached)
    with pytest.raises(Reached):
        static_tcp_rendezvous.create_rdzv_handler(static_parameters()).next_rendezvous()
    with pytest.raises(Reached):
        c10d_rendezvous_backend.create_backend(RendezvousParameters("c10d", "127.0.0.1:0", "job", 1, 1, is_host=True))


def test_torch_restarts_the_ranks_when_the_wrapper_reports_a_waiting_host() -> None:
    handler = AgentRendezvous(static_tcp_rendezvous.create_rdzv_handler(static_parameters()), lambda own: own() + 1)
    spec = SimpleNamespace(role="", monitor_interval=0, rdzv_handler=handler, get_entrypoint_name=str)
    results = [RunResult(WorkerState.HEALTHY)]
    agent: Any = SimpleNamespace(
        _worker_group=SimpleNamespace(spec=spec, group_rank=0, state=WorkerState.HEALTHY),
        _remaining_restarts=0,
        _initialize_workers=lambda group: None,
        _monitor_workers=lambda group: results.pop(),
        _restart_workers=reached,
    )
    with pytest.raises(Reached):
        SimpleElasticAgent._invoke_run(agent)


def test_a_detached_handler_sends_no_heartbeats_and_leaves_the_rendezvous_open() -> None:
    handler = c10d_handler()
    handler._start_heartbeats()
    heartbeats = handler._keep_alive_timer._thread
    wrapped = AgentRendezvous(handler, reached)
    wrapped.detach()
    assert not heartbeats.is_alive()
    assert wrapped.shutdown()
    assert not handler.is_closed()
    assert AgentRendezvous(handler, reached).shutdown()
    assert handler.is_closed()


def test_the_join_timeout_is_found_in_both_handlers() -> None:
    static = static_tcp_rendezvous.create_rdzv_handler(static_parameters(timeout=7))
    assert AgentRendezvous(static, reached).join_timeout == timedelta(seconds=7)
    assert AgentRendezvous(c10d_handler(join_timeout=5), reached).join_timeout == timedelta(seconds=5)
    assert AgentRendezvous(object(), reached).join_timeout is None


def test_torch_guesses_that_a_store_on_localhost_is_local() -> None:
    assert torch_compat.guesses_store_is_local("localhost")


def test_importing_the_run_command_does_not_import_torch() -> None:
    code = "import sys, holdfast.launcher.cli.run; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_a_standby_gets_the_cpus_that_numactl_would_bind(monkeypatch: pytest.MonkeyPatch) -> None:
    cpus = {0, 1, 2, 7}
    assert torch_compat.numa_cpus(0, bind_to(cpus, monkeypatch)) == sorted(cpus)
    assert torch_compat.numa_cpus(0, None) == []
