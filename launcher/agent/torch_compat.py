"""Every patch that the launcher applies to torch, and its uses of torch's private functions and attributes.

`HoldfastAgent` also overrides methods of torch's agent. All these names are listed in compat/torch_table.py, and
are checked at start-up. Each function here has a test that fails if torch changes what it relies on.
torch is imported only inside functions, because `holdfast run` starts the fork server before it imports torch.
"""

import argparse
import contextlib
import importlib
import inspect
import io
import logging
import os
import signal
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Final

from holdfast.runtime.base.compat.torch_table import TORCH

from ..scheduler_env import MASTER_PORT

_LAUNCHER: Final = "torch.distributed.launcher.api"
_MULTIPROCESSING: Final = "torch.distributed.elastic.multiprocessing.api"
_RENDEZVOUS: Final = "torch.distributed.elastic.rendezvous"
_NUMA: Final = "torch.numa.binding"
SIGNALS: Final = "TORCHELASTIC_SIGNALS_TO_HANDLE"
NEWER_OPTIONS: Final = {
    "--shutdown-timeout": "2.12",
    "--exit-barrier-timeout": "2.16",
    "--log-line-prefix-template": "2.14",
    "--print-completion": "2.14",
}
"""The options that torchrun has gained since the oldest supported release, and the release that added each."""


def leave_port_unset(parser: argparse.ArgumentParser) -> None:
    """Let an older torchrun's parser show whether the user has named a port."""
    if not TORCH.at_least("2.12") and "PET_MASTER_PORT" not in os.environ:
        parser.set_defaults(master_port=None)  # see default_to_free_port()


def default_to_free_port(arguments: argparse.Namespace) -> None:
    """Let a one-host job that names no port meet on a free one, as torchrun does from 2.12 on."""
    if arguments.master_port is None and not TORCH.at_least("2.12"):
        is_unplaced = arguments.rdzv_backend == "static" and not arguments.rdzv_endpoint
        arguments.standalone |= is_unplaced and arguments.nnodes in ("1", "1:1")
        arguments.master_port = MASTER_PORT


def numa_options(spec: Any) -> Any:
    """The value of --numa-binding in torch's WorkerSpec or LaunchConfig. None without it."""
    return getattr(spec, "numa_options", None)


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
    for value in vars(handler).values():
        if isinstance(value, io.IOBase):
            value.close()


def numa_bound(command: tuple[str, ...], local_rank: int, options: Any) -> tuple[str, ...]:
    """The command that torch runs for this rank under --numa-binding."""
    if options is None:
        return command
    names = vars(importlib.import_module(_NUMA))
    public = "maybe_wrap_command_args_with_numa_binding"
    wrap = names.get(f"_{public}") or names[public]
    index = "device_index" if "device_index" in inspect.signature(wrap).parameters else "gpu_index"
    return tuple(wrap(command, numa_options=options, **{index: local_rank}))


def numa_cpus(local_rank: int, options: Any) -> list[int]:
    """The CPUs to which torch binds this rank under --numa-binding. Empty if it binds none."""
    cpus: list[int] = []
    for word in numa_bound((), local_rank, options):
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


def stop_heartbeats(handler: Any) -> None:
    """Stop the heartbeats that a rendezvous handler sends to its store, if it sends any."""
    if hasattr(handler, "_stop_heartbeats"):
        handler._stop_heartbeats()


def guesses_store_is_local(host: str) -> bool:
    """Whether the c10d backend, when not given `is_host`, would run the store for `host` on this machine."""
    from torch.distributed.elastic.rendezvous.utils import _matches_machine_hostname

    return _matches_machine_hostname(host)
