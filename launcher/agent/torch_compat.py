"""Every patch that the launcher applies to torch, and its uses of torch's private functions and attributes.

The only other dependency on private names is `HoldfastAgent`, which overrides methods of torch's agent;
`missing_internals` checks those at start-up. Each function here has a test that fails if torch changes what it relies
on. torch is imported only inside functions, because `holdfast run` starts the fork server before it imports torch.
"""

from __future__ import annotations

import contextlib
import importlib
import inspect
import logging
import os
import signal
from collections.abc import Callable, Iterator
from datetime import timedelta
from types import FrameType
from typing import Any, Final

_LAUNCHER: Final = "torch.distributed.launcher.api"
_MULTIPROCESSING: Final = "torch.distributed.elastic.multiprocessing.api"
_RENDEZVOUS: Final = "torch.distributed.elastic.rendezvous"
_AGENT_METHODS: Final = (
    "_invoke_run",
    "_rendezvous",
    "_start_workers",
    "_monitor_workers",
    "_shutdown",
    "_stop_workers",
    "_exit_barrier",
)


def missing_internals() -> str | None:
    """Describe private parts of torch that `HoldfastAgent` needs and that are missing. None if all are present."""
    from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent

    multiprocessing = importlib.import_module(_MULTIPROCESSING)
    needed = {
        multiprocessing: ("get_subprocess_handler",),
        LocalElasticAgent: _AGENT_METHODS,
        multiprocessing.SubprocessContext: ("_start", "_poll", "_close", "close", "pids"),
    }
    for owner, names in needed.items():
        if missing := [name for name in names if not hasattr(owner, name)]:
            return f"torch's {owner.__name__} has no {', '.join(missing)}"
    return None


@contextlib.contextmanager
def _replaced(module: str, name: str, value: object) -> Iterator[None]:
    owner = importlib.import_module(module)
    original = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, original)


# ---- the agent ---------------------------------------------------------------------------------------------


def use_agent(factory: Callable[..., object]) -> contextlib.AbstractContextManager[None]:
    """Make torchrun call `factory` in place of `LocalElasticAgent`."""
    return _replaced(_LAUNCHER, "LocalElasticAgent", factory)


def use_signal_handler(handler: Callable[[int, FrameType | None], None]) -> contextlib.AbstractContextManager[None]:
    """Make torch install `handler` for the stop signals when it starts the ranks, in place of its own."""
    return _replaced(_MULTIPROCESSING, "_terminate_process_handler", handler)


def hide_closing_signal_logs() -> None:
    """Drop the line that torch logs for each rank it terminates. Those would bury the line that gives the cause."""
    logging.getLogger(_MULTIPROCESSING).addFilter(lambda record: "closing signal" not in record.getMessage())


# ---- rank processes ----------------------------------------------------------------------------------------


def wrap_process_start(start: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Make torch start each rank by calling `start(original, **arguments)`, which returns a subprocess handler.

    The arguments include `entrypoint`, `args`, `env`, `stdout`, `stderr` and `local_rank_id`.
    """
    original = importlib.import_module(_MULTIPROCESSING).get_subprocess_handler
    return _replaced(_MULTIPROCESSING, "get_subprocess_handler", lambda **arguments: start(original, **arguments))


@contextlib.contextmanager
def extra_environment(added: dict[str, str]) -> Iterator[None]:
    """Add variables to `os.environ`, from which torch copies the environment of each rank.

    Only Python's copy changes. gRPC's threads read the C environment, and changing that concurrently causes a SIGSEGV.
    """
    environ: Any = os.environ
    data: dict[bytes, bytes] = environ._data
    encoded = {os.fsencode(name): os.fsencode(value) for name, value in added.items()}
    before = {name: data[name] for name in encoded.keys() & data.keys()}
    data |= encoded
    try:
        yield
    finally:
        for name in encoded:
            del data[name]
        data |= before


def before_close(context: Any, prepare: Callable[[signal.Signals, int], int]) -> None:
    """Call `prepare(signal, timeout)` whenever torch terminates the ranks of `context`. It returns a new timeout."""
    original = context.close

    def close(death_sig: signal.Signals | None = None, timeout: int = 30) -> None:
        original(death_sig, prepare(death_sig or signal.SIGTERM, timeout))

    context.close = close


def close_logs(handler: Any) -> None:
    """Close the log files of a subprocess handler without signalling its process, as its `close()` would."""
    for log in filter(None, (handler._stdout, handler._stderr)):
        log.close()


def numa_command(command: tuple[str, ...], local_rank: int, options: Any) -> tuple[str, ...]:
    """The command that torch runs for this rank under --numa-binding."""
    if options is None:
        return command
    from torch.numa import binding

    wrap: Any = binding._maybe_wrap_command_args_with_numa_binding
    index = "gpu_index" if "gpu_index" in inspect.signature(wrap).parameters else "device_index"  # renamed in 2.14
    return tuple(wrap(command, numa_options=options, **{index: local_rank}))


def numa_cpus(local_rank: int, options: Any) -> list[int]:
    """The CPUs to which torch binds this rank under --numa-binding. Empty if it binds none."""
    cpus: list[int] = []
    for word in numa_command((), local_rank, options):
        if word.startswith("--physcpubind="):
            for span in word.partition("=")[2].split(","):
                first, _, last = span.partition("-")
                cpus += range(int(first), int(last or first) + 1)
    return cpus


# ---- the rendezvous ----------------------------------------------------------------------------------------


def use_store(factory: Callable[..., object]) -> None:
    """Make the c10d and static rendezvous backends call `factory` in place of `TCPStore`."""
    for name in ("c10d_rendezvous_backend", "static_tcp_rendezvous"):
        backend: Any = importlib.import_module(f"{_RENDEZVOUS}.{name}")
        backend.TCPStore = factory


def wrap_nodes_waiting(handler: Any, count: Callable[[Callable[[], int]], int]) -> None:
    """Make the handler report `count(original)` waiting hosts. torch restarts all ranks when that is above 0."""
    original = handler.num_nodes_waiting
    handler.num_nodes_waiting = lambda: count(original)


def detach_rendezvous(handler: Any) -> None:
    """Stop the handler from contacting its store, both for heartbeats and when torchrun exits."""
    if hasattr(handler, "_stop_heartbeats"):
        handler._stop_heartbeats()
    handler.shutdown = lambda: True


def join_timeout(handler: Any) -> timedelta | None:
    """The join timeout of a c10d or static rendezvous handler, or None for another backend."""
    limits = getattr(getattr(handler, "_settings", None), "timeout", None)
    timeout = getattr(limits, "join", getattr(handler, "timeout", None))
    return timeout if isinstance(timeout, timedelta) else None


def guesses_store_is_local(host: str) -> bool:
    """Whether the c10d backend, when not given `is_host`, would run the store for `host` on this machine."""
    from torch.distributed.elastic.rendezvous.utils import _matches_machine_hostname

    return _matches_machine_hostname(host)
