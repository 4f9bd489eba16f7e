"""Deadlines for the store of torchrun's rendezvous.

torch's store client has no timeout that works against a server that is frozen or has lost power: every call blocks
forever, including the constructor. Shutting down this process's connections to the server makes the call raise.
"""

import contextlib
import os
import socket
import threading
from collections.abc import Callable, Iterator
from datetime import timedelta
from functools import partial
from typing import Any, Final

from holdfast.proto.errors import TryAgain
from holdfast.proto.net.address import join, split

from ..torch_compat import use_store

RENDEZVOUS_PORT: Final = 29400  # torchrun's default port
JOIN_S: Final = 600.0
STATIC_JOIN_S: Final = 900.0
"""torchrun's defaults: `join_timeout`, and `timeout` of the static backend."""
REPEAT_S: Final = 0.1


def join_timeout_s(backend: str, conf: str) -> float:
    """How long a host waits for the rendezvous, given --rdzv-backend and --rdzv-conf."""
    given = {key.strip(): value for key, _, value in (item.partition("=") for item in conf.split(","))}
    key, default = ("timeout", STATIC_JOIN_S) if backend == "static" else ("join_timeout", JOIN_S)
    try:
        seconds = int(given.get(key, ""))
    except ValueError:  # torch reports a value that it cannot read
        return default
    return seconds if seconds > 0 else default


def await_answer(endpoint: str, connect_s: float, seconds: float) -> None:
    """Return once the server has closed a connection that we closed, which a frozen one does not do.

    Unlike a call that deadline() interrupts, this wait hears signals, and torch prints no stack for it.

    Raises:
        OSError: Nothing listens at `endpoint`.
        TryAgain: No answer came within `seconds`.
    """
    with socket.create_connection(split(endpoint, RENDEZVOUS_PORT), connect_s) as connection:
        connection.shutdown(socket.SHUT_WR)
        connection.settimeout(seconds)
        try:
            connection.recv(1)
        except TimeoutError:
            raise _no_answer(endpoint, seconds) from None


@contextlib.contextmanager
def deadline(endpoint: str, seconds: float) -> Iterator[None]:
    """Interrupt calls to the store at `endpoint` after `seconds`, and raise TryAgain in place of their error."""
    ended, expired = threading.Event(), threading.Event()

    def interrupt() -> None:
        while not ended.wait(REPEAT_S if expired.is_set() else seconds):  # the constructor connects again
            expired.set()
            disconnect_from(endpoint)

    thread = threading.Thread(target=interrupt, name="holdfast-store", daemon=True)
    thread.start()
    try:
        yield
    except RuntimeError:
        if not expired.is_set():
            raise
    finally:
        ended.set()
        thread.join()
    if expired.is_set():
        raise _no_answer(endpoint, seconds)


def bound_connecting(seconds: float, enter: Callable[[Any, bool], None] = lambda store, is_server: None) -> None:
    """Make torch's rendezvous backends give up on a store that does not answer within `seconds`.

    `enter(store, is_server)` is called before the store counts this host among its clients, and may raise.
    """
    use_store(partial(_open_store, seconds, enter))


def _open_store(
    seconds: float,
    enter: Callable[[Any, bool], None],
    host: str,
    port: int,
    world_size: int | None = None,
    is_master: bool = False,
    timeout: timedelta = timedelta(seconds=300),
    **options: Any,
) -> Any:
    """TCPStore(), with a deadline for a client."""
    from torch.distributed import TCPStore

    if is_master:
        store = TCPStore(host, port, None, True, timeout, **options)
        enter(store, True)
        # torch asks for a multi-tenant server, so a second store shares it. That one waits for the other hosts.
        return store if world_size is None else TCPStore(host, store.port, world_size, True, timeout, **options)
    with deadline(join(host, port), seconds):
        connect_timeout = min(timeout, timedelta(seconds=seconds))
        store = TCPStore(host, port, None, False, connect_timeout, **options)
        enter(store, False)
        if world_size is not None:
            store = TCPStore(host, port, world_size, False, connect_timeout, **options)
    store.set_timeout(timeout)
    return store


def _no_answer(endpoint: str, seconds: float) -> TryAgain:
    return TryAgain(
        f"the rendezvous at {endpoint} did not answer within {seconds:g} s (--rdzv-conf); "
        "check its host and run the job again"
    )


def disconnect_from(endpoint: str) -> None:
    """Shut down this process's own connections to the rendezvous at `endpoint`: calls that wait on them raise."""
    try:
        found = socket.getaddrinfo(*split(endpoint, RENDEZVOUS_PORT), type=socket.SOCK_STREAM)
        descriptors = [int(name) for name in os.listdir("/proc/self/fd")]
    except OSError, ValueError:
        return
    peers = {address[:2] for *_, address in found}
    for descriptor in descriptors:
        with contextlib.suppress(OSError):
            if not os.readlink(f"/proc/self/fd/{descriptor}").startswith("socket:"):
                continue
            with socket.socket(fileno=os.dup(descriptor)) as connection:  # a copy: torch may close its own meanwhile
                if connection.family in (socket.AF_INET, socket.AF_INET6):
                    address, port = connection.getpeername()[:2]
                    if (address.removeprefix("::ffff:"), port) in peers:
                        connection.shutdown(socket.SHUT_RDWR)
