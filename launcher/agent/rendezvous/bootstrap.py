"""How hosts find one another: what the first host publishes in torchrun's rendezvous, and where a host is reached.

    first host ── publish ──▶ store of the rendezvous ──▶ receive ── the other hosts
                          └─▶ the rendezvous' endpoint ──▶ running ── hosts that come later (a spare, one that is back)

Whoever can reach the rendezvous can read the job's token there, as it can read everything of torchrun's; with
HOLDFAST_TOKEN set to one secret on every host nothing secret is published. Not here: the rendezvous itself.
"""

from __future__ import annotations

import argparse
import contextlib
import ipaddress
import json
import os
import socket
import threading
import time
from dataclasses import asdict, dataclass, replace
from datetime import timedelta
from typing import Any, Final

from holdfast.ckpt.ipc.sockets import readable
from holdfast.proto import env
from holdfast.proto.address import bare_host, join, split
from holdfast.proto.errors import ConfigError

from ...processes import tell
from ..torch_compat import guesses_store_is_local
from .store_deadlines import JOIN_S, RENDEZVOUS_PORT, await_answer, bound_connecting, deadline, join_timeout_s

KEY: Final = "holdfast/bootstrap"
PHASE: Final = "holdfast/phase"
PLAIN, MANAGED, MEETING = b"plain", b"managed", b"meeting"
"""No rank has protected its state so far; ranks have, and the job takes spares; torchrun gathers the hosts again."""
ALONE, AWAITED = b"alone", b"awaited"
"""As PLAIN, on a single host; another host has come, and the ranks are to start again with it."""
PHASE_POLL_S: Final = 0.2
CONNECT_S: Final = 2.0
ELSEWHERE: Final = ("198.51.100.1:9", "[2001:db8::1]:9")
"""Addresses for documentation (RFC 5737, RFC 3849): the route to them is the default route."""


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """What a host must know to take part in a job."""

    job: str
    token: str
    coordinator: str
    host: str
    world_size: int
    resume: str | None = None
    """What the job started from (Saving.told); None: not known here."""
    checkpoints: bool | None = None
    """Whether its hosts have --checkpoint-dir; None: not known here."""
    max_ranks: int = 0
    """Ranks that it may grow to."""

    def encoded(self) -> str:
        """As JSON; without the token if every host was given it."""
        told = replace(self, token="") if os.environ.get(env.TOKEN) else self
        return json.dumps(asdict(told))

    @staticmethod
    def decoded(text: str | bytes) -> Bootstrap:
        """From JSON. Raises ConfigError."""
        try:
            told = Bootstrap(**json.loads(text))
        except (ValueError, TypeError) as error:
            raise ConfigError(f"the rendezvous holds something else than a Holdfast job: {error}") from None
        token = told.token or os.environ.get(env.TOKEN, "")
        if not token:
            raise ConfigError(f"the first host was started with {env.TOKEN} set: set it to the same secret here")
        return replace(told, token=token)


def publish(store: Any, bootstrap: Bootstrap, phase: bytes) -> None:
    """Tell the hosts of this rendezvous, and those that come when it is over."""
    text = bootstrap.encoded()
    announce(store, phase)
    store.set(KEY, text)
    _base(store).set(KEY, text)


def announce(store: Any, phase: bytes) -> None:
    """Tell hosts that come later how to take part."""
    with contextlib.suppress(RuntimeError):  # the store has gone with its host, and none of them asks there
        _base(store).set(PHASE, phase)


def is_awaited(store: Any) -> bool:
    """Whether a host waits to take part in a job that is ALONE."""
    return bool(_base(store).get(PHASE) == AWAITED)


def _base(store: Any) -> Any:
    return _base(store.underlying_store) if hasattr(store, "underlying_store") else store


def receive(store: Any) -> Bootstrap:
    """Wait for what the first host publishes. Raises ConfigError if this host cannot reach it."""
    told = Bootstrap.decoded(store.get(KEY))
    if told.host != socket.gethostname() and told.coordinator.startswith(("127.", "localhost", "[::1]")):
        raise ConfigError(
            f"the coordinator on {told.host} listens on {told.coordinator}, out of reach of this host; "
            "give --local-addr or --coordinator-bind HOST:PORT on the first host"
        )
    return told


def running(endpoint: str, *, spare: bool = False, timeout_s: float = JOIN_S) -> Bootstrap | None:
    """The job that already runs at this rendezvous, if there is one that takes spares; waits until that is known.

    A job that is ALONE is asked to start again, unless by a `spare`. Raises ConfigError if the job is out of reach,
    and TryAgain if the rendezvous accepts a connection and then does not answer for `timeout_s`.
    """
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

    try:
        host, port = split(endpoint, RENDEZVOUS_PORT)
        await_answer(endpoint, CONNECT_S, timeout_s)
        with deadline(endpoint, timeout_s):
            store = TCPStore(host, port, is_master=False, timeout=timedelta(seconds=CONNECT_S))
            if not store.check([KEY]):
                return None
            phase = store.get(PHASE)
        if phase == PLAIN:
            tell(f"a job runs at {endpoint}: this host joins when its ranks protect their state, or start again")
        with socket.create_connection((host, port), CONNECT_S) as line:  # store.wait() would not hear signals
            while phase not in (MANAGED, MEETING):
                if phase == ALONE and not spare:
                    # Not by torch's wait list: ranks that protect their state just then would leave us there for good.
                    with deadline(endpoint, timeout_s):
                        store.compare_set(PHASE, ALONE.decode(), AWAITED.decode())
                if readable(line, PHASE_POLL_S):
                    return None  # the job has ended
                with deadline(endpoint, timeout_s):
                    phase = store.get(PHASE)
        with deadline(endpoint, timeout_s):
            return receive(store) if phase == MANAGED else None
    except (OSError, ValueError, RuntimeError):
        return None


def is_ours(endpoint: str) -> bool:
    """Whether an address of this host is meant: something could listen there."""
    try:
        host, _ = split(endpoint, RENDEZVOUS_PORT)
        family, _, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind((address[0], 0))
    except (OSError, ValueError):
        return False
    return True


def own_address(given: str, endpoint: str) -> str:
    """Where other hosts reach this one: what was given, else the address from which it reaches the rendezvous."""
    if given:
        return bare_host(given)
    if not endpoint:
        return _public_address()
    try:
        found = socket.getaddrinfo(*split(endpoint, RENDEZVOUS_PORT), type=socket.SOCK_DGRAM)
        found.sort(key=lambda one: one[0] != socket.AF_INET)  # of a name with both, as most networks have it
        family, _, _, _, address = found[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)  # sends nothing: asks for the route
            return str(probe.getsockname()[0])
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot tell which address reaches {endpoint}: {error}; give --local-addr") from None


def _public_address() -> str:
    """The address of this host's name, unless that is loopback; else that of its default route; else loopback."""
    for towards in (join(socket.gethostname(), RENDEZVOUS_PORT), *ELSEWHERE):
        with contextlib.suppress(ConfigError):
            address = ipaddress.ip_address(own_address("", towards))
            if not address.is_loopback and not address.is_link_local:
                return str(address)
    return "127.0.0.1"


def await_name(endpoint: str, patience_s: float) -> None:
    """Return once the endpoint's name resolves, or after so many seconds; whoever uses it next reports the error."""
    until, told = time.monotonic() + patience_s, False
    while time.monotonic() < until:
        try:
            socket.getaddrinfo(*split(endpoint, RENDEZVOUS_PORT))
            return
        except ValueError:
            return
        except OSError:
            if not told:
                tell(f"waiting for the name of {endpoint} to resolve")
            told = True
            threading.Event().wait(CONNECT_S / 4)


def endpoint_of(arguments: argparse.Namespace) -> str:
    """Where the rendezvous is."""
    return arguments.rdzv_endpoint or join(arguments.master_addr, arguments.master_port)


def place(arguments: argparse.Namespace) -> None:
    """Tell torch's rendezvous what it would otherwise guess from host names, which need not resolve anywhere.

    Also bounds its first connection, which the c10d backend makes before there is an agent to guard it.
    """
    bound_connecting(join_timeout_s(arguments.rdzv_backend, arguments.rdzv_conf))
    endpoint = endpoint_of(arguments)
    arguments.local_addr = own_address(arguments.local_addr or "", endpoint)
    if arguments.rdzv_backend == "c10d" and "is_host" not in arguments.rdzv_conf:
        # What it is told it insists on; where it guesses right it also copes with a second agent on the machine.
        ours = is_ours(endpoint)
        if ours != guesses_store_is_local(split(endpoint, RENDEZVOUS_PORT)[0]):
            arguments.rdzv_conf = ",".join(filter(None, (arguments.rdzv_conf, f"is_host={ours}")))
