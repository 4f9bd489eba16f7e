"""What the first host publishes in torchrun's rendezvous store, and how a host finds its own address.

    first host ── publish ──▶ rendezvous store    ──▶ receive ── the other hosts
                          └─▶ rendezvous endpoint ──▶ running ── hosts that arrive later (spares, returning hosts)

Anyone who can reach the rendezvous can read and write it, so the job's token is never published. Each host derives it
from what is (admission.py).
"""

import argparse
import contextlib
import ipaddress
import socket
import time
from dataclasses import asdict, dataclass, field, replace
from datetime import timedelta
from functools import partial
from typing import Any, Final

from holdfast.ckpt.ipc.sockets import readable
from holdfast.proto.errors import ConfigError
from holdfast.proto.lineage import Course
from holdfast.proto.log import job_log
from holdfast.proto.net.address import bare_host, join, split

from ..forkserver.import_env import Settings
from ..torch_compat import guesses_store_is_local
from .admission import Admission
from .store_deadlines import JOIN_S, RENDEZVOUS_PORT, await_answer, bound_connecting, deadline, join_timeout_s

KEY: Final = "holdfast/bootstrap"
NOTICE: Final = "holdfast/notice"
PHASE: Final = "holdfast/phase"
PLAIN, MANAGED, MEETING = b"plain", b"managed", b"meeting"
"""Phases: no rank has protected its state yet; ranks have, and the job accepts spares; a new rendezvous is under way.
"""
ALONE, AWAITED = b"alone", b"awaited"
"""Phases: like PLAIN, on a single host; another host has arrived, and the ranks must restart to include it."""
PHASE_POLL_S: Final = 0.2
CONNECT_S: Final = 2.0
NOTICE_S: Final = 10.0
ELSEWHERE: Final = ("198.51.100.1:9", "[2001:db8::1]:9")
"""Addresses reserved for documentation (RFC 5737, RFC 3849). The route to them is the default route."""


@dataclass(frozen=True, slots=True)
class Bootstrap:
    """The information that a host needs to join a job."""

    job: str
    token: str = field(repr=False)
    coordinator: str
    host: str
    world_size: int
    resume: str | None = None
    """The checkpoint that the job started from, encoded by `Saving`, or None if unknown."""
    checkpoints: bool | None = None
    """Whether the job's hosts have --checkpoint-dir, or None if unknown."""
    max_ranks: int = 0
    """The number of ranks that the job may grow to."""
    tls_options: str = ""
    """The TLS options that every host must pass."""
    seed: str = ""
    """HOLDFAST_SEED."""
    import_settings: Settings | None = None
    """How the script imports torch, if a rank has shown that."""
    training_since: float | None = None
    """When training began, if it has."""
    course: Course | None = None
    """What the job has taken from its experiment's past, or None if unknown."""

    def encoded(self, admission: Admission) -> str:
        """Encode everything except the token, so that other hosts can verify it."""
        return admission.describe({name: value for name, value in asdict(self).items() if name != "token"})

    @staticmethod
    def decoded(text: str | bytes, admission: Admission) -> Bootstrap:
        """Decode, and derive the token. Raises ConfigError if this host is not admitted."""
        fields = admission.accept(text)
        try:
            found = Bootstrap(**fields, token=admission.token)
            return replace(found, course=Course(**fields["course"])) if found.course else found
        except TypeError as error:
            raise ConfigError(f"the rendezvous holds something other than a Holdfast job: {error}") from None


def publish(store: Any, bootstrap: Bootstrap, phase: bytes, admission: Admission) -> None:
    """Publish the job to the hosts of this rendezvous and to those that arrive after it."""
    text = bootstrap.encoded(admission)
    announce(store, phase)
    store.set(KEY, text)
    _base(store).set(KEY, text)


def admit_spares(store: Any, bootstrap: Bootstrap, admission: Admission) -> None:
    """Publish what the first ranks have shown, and then that the job is MANAGED."""
    with contextlib.suppress(RuntimeError):  # as in announce()
        if bootstrap.import_settings is not None:
            _base(store).set(KEY, bootstrap.encoded(admission))
        announce(store, MANAGED)


def announce(store: Any, phase: bytes) -> None:
    """Publish the job's phase, from which hosts that arrive later learn how to join."""
    with contextlib.suppress(RuntimeError):  # the store's host is lost, so no host can ask there
        _base(store).set(PHASE, phase)


def is_awaited(store: Any) -> bool:
    """Whether a host is waiting to join a job that is ALONE."""
    return bool(_base(store).get(PHASE) == AWAITED)


def _base(store: Any) -> Any:
    return _base(store.underlying_store) if hasattr(store, "underlying_store") else store


def receive(store: Any, admission: Admission) -> Bootstrap:
    """Wait for what the first host publishes. Raises ConfigError if this host cannot join or reach it."""
    found = Bootstrap.decoded(store.get(KEY), admission)
    if found.host != socket.gethostname() and found.coordinator.startswith(("127.", "localhost", "[::1]")):
        raise ConfigError(
            f"the coordinator on {found.host} listens on {found.coordinator}, which this host cannot reach; "
            "give --local-addr or --coordinator-bind HOST:PORT on the first host"
        )
    return found


def running(endpoint: str, admission: Admission, *, spare: bool = False, timeout_s: float = JOIN_S) -> Bootstrap | None:
    """The job at this rendezvous, if one is running and accepts spares. Waits until that is known.

    A job that is ALONE is asked to restart with this host, unless this host is a `spare`.

    Raises:
        ConfigError: This host is not admitted, or the job's coordinator is unreachable.
        TryAgain: The rendezvous accepts a connection and then does not answer for `timeout_s`.
    """
    from torch.distributed import TCPStore

    try:
        host, port = split(endpoint, RENDEZVOUS_PORT)
        await_answer(endpoint, CONNECT_S, timeout_s)
        with deadline(endpoint, timeout_s):
            store = TCPStore(host, port, is_master=False, timeout=timedelta(seconds=CONNECT_S))
            if not store.check([KEY]):
                return None
            admission.accept(store.get(KEY))  # first, so that a host of another job changes nothing
            phase = store.get(PHASE)
        if phase == PLAIN:
            job_log.info(
                f"a job is running at {endpoint}: this host joins when its ranks protect their state or restart"
            )
        with socket.create_connection((host, port), CONNECT_S) as line:  # store.wait() would block signals
            while phase not in (MANAGED, MEETING):
                if phase == ALONE and not spare:
                    # torch's wait list is not used: if the ranks protected their state just now, this host would stay
                    # on it forever.
                    with deadline(endpoint, timeout_s):
                        store.compare_set(PHASE, ALONE.decode(), AWAITED.decode())
                if readable(line, PHASE_POLL_S):
                    return None  # the job has ended
                with deadline(endpoint, timeout_s):
                    phase = store.get(PHASE)
        with deadline(endpoint, timeout_s):
            return receive(store, admission) if phase == MANAGED else None
    except OSError, ValueError, RuntimeError:
        return None


def is_ours(endpoint: str) -> bool:
    """Whether the endpoint is an address of this host, so that a local server could listen on it."""
    try:
        host, _ = split(endpoint, RENDEZVOUS_PORT)
        family, _, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, socket.SOCK_STREAM) as probe:
            probe.bind((address[0], 0))
    except OSError, ValueError:
        return False
    return True


def own_address(given: str, endpoint: str) -> str:
    """The address at which other hosts reach this one: `given`, or the one that routes to the rendezvous."""
    if given:
        return bare_host(given)
    if not endpoint:
        return _public_address()
    try:
        found = socket.getaddrinfo(*split(endpoint, RENDEZVOUS_PORT), type=socket.SOCK_DGRAM)
        found.sort(key=lambda one: one[0] != socket.AF_INET)  # prefer IPv4, which most networks have
        family, _, _, _, address = found[0]
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect(address)  # sends nothing; only looks up the route
            return str(probe.getsockname()[0])
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot determine which address reaches {endpoint}: {error}; give --local-addr") from None


def _public_address() -> str:
    """The address of this host's name unless it is loopback, then that of the default route, then loopback."""
    for towards in (join(socket.gethostname(), RENDEZVOUS_PORT), *ELSEWHERE):
        with contextlib.suppress(ConfigError):
            address = ipaddress.ip_address(own_address("", towards))
            if not address.is_loopback and not address.is_link_local:
                return str(address)
    return "127.0.0.1"


def await_name(endpoint: str, patience_s: float) -> None:
    """Wait up to `patience_s` for the endpoint's name to resolve. The next use of the name reports any error."""
    until, logged = time.monotonic() + patience_s, False
    while time.monotonic() < until:
        try:
            socket.getaddrinfo(*split(endpoint, RENDEZVOUS_PORT))
            return
        except ValueError:
            return
        except OSError:
            if not logged:
                job_log.info(f"waiting for the name of {endpoint} to resolve")
            logged = True
            time.sleep(CONNECT_S / 4)


def endpoint_of(arguments: argparse.Namespace) -> str:
    """The address of the rendezvous."""
    return arguments.rdzv_endpoint or join(arguments.master_addr, arguments.master_port)


def enter(admission: Admission, wait_s: float, store: Any, is_server: bool) -> None:
    """Raise ConfigError if the store belongs to another job.

    It belongs to the job of the host that serves it. A client can connect before that host has posted its notice, so
    it waits for one. It posts its own only after `wait_s`, for a store that none of the hosts serves.
    """
    until = time.monotonic() + wait_s
    while not is_server and not store.check([NOTICE]) and time.monotonic() < until:
        time.sleep(PHASE_POLL_S)
    admission.check_notice(store.compare_set(NOTICE, "", admission.notice()))


def place(arguments: argparse.Namespace, admission: Admission) -> None:
    """Pass to torch's rendezvous the addresses that it would otherwise guess from host names, which may not resolve.

    Also set a deadline for its first connection, which the c10d backend makes before there is an agent to guard it,
    and make a host of another job leave at that point, before torch counts it.
    """
    timeout_s = join_timeout_s(arguments.rdzv_backend, arguments.rdzv_conf)
    bound_connecting(timeout_s, partial(enter, admission, min(NOTICE_S, timeout_s / 2)))
    endpoint = endpoint_of(arguments)
    arguments.local_addr = own_address(arguments.local_addr or "", endpoint)
    if arguments.rdzv_backend == "c10d" and "is_host" not in arguments.rdzv_conf:
        # Set is_host only if torch would guess wrong. Without it, torch also copes with a second agent on the machine.
        ours = is_ours(endpoint)
        if ours != guesses_store_is_local(split(endpoint, RENDEZVOUS_PORT)[0]):
            arguments.rdzv_conf = ",".join(filter(None, (arguments.rdzv_conf, f"is_host={ours}")))
