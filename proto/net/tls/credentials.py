"""A process's TLS credentials, from the site's files or from the job's token, and their use on plain sockets.

A site's certificate identifies a host, not a job, so every protocol also checks the token inside the TLS connection.
The site's files are read for each new connection, which lets them be renewed while a job runs.
"""

import contextlib
import functools
import os
import socket
import ssl
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from ... import env
from ...errors import ConfigError
from ...linux import memory_file
from ...slow_storage import StorageQueue
from ..address import split

HANDSHAKE_S = 5.0


@dataclass(frozen=True, slots=True)
class Credentials:
    """What a process presents to its peers and trusts, as PEM."""

    authorities: bytes
    chain: bytes
    key: bytes = field(repr=False)
    name: str
    """The name that a server's certificate must hold. If empty, it must hold the address that the client dialed."""


_last_usable: dict[tuple[str, ...], Credentials] = {}
"""The site's credentials by their paths. They are used while a renewal has replaced only some of the files."""
_renewals: Final = StorageQueue(flushes_at_exit=False)


def credentials_of(token: str) -> Credentials:
    """Return the site's credentials if the environment names them, or else those of the token. Raises ConfigError."""
    if not os.environ.get(env.TLS_CERT):
        return _derived(token)
    paths = tuple(os.environ.get(one, "") for one in (env.TLS_CA, env.TLS_CERT, env.TLS_KEY))
    if paths not in _last_usable:
        return _read_credentials(paths)
    _renewals.poll(lambda: _read_credentials(paths))  # The files may be on storage that has paused.
    return _last_usable[paths]


def _read_credentials(paths: tuple[str, ...]) -> Credentials:
    try:
        authorities, chain, key = (Path(path).read_bytes() for path in paths)
        found = Credentials(authorities, chain, key, os.environ.get(env.TLS_NAME, ""))
        _context(found, False)  # checks that the key belongs to the certificate
    except (OSError, ValueError) as error:
        if paths not in _last_usable:
            raise ConfigError(
                "--tls-cert, --tls-key and --tls-ca must be PEM files: a certificate, its key without a passphrase, "
                f"and its authority ({error})"
            ) from None
        return _last_usable[paths]
    _last_usable[paths] = found
    return found


@functools.lru_cache(maxsize=8)
def _derived(token: str) -> Credentials:
    from .certificates import MEMBER, derive  # slow to import, and most daemons never need it

    return Credentials(*derive(token), MEMBER)


def encrypts_transfers() -> bool:
    """Whether state and tensors travel over TLS too (--encrypt-transfers)."""
    return os.environ.get(env.ENCRYPT_TRANSFERS) == "1"


def wrap(sock: socket.socket, token: str, *, dialed: str | None) -> ssl.SSLSocket:
    """Take over a connected socket. The handshake is left to do_handshake(), or to the first read or write.

    Args:
        sock: The connection. The object can no longer be used.
        token: The job's token.
        dialed: The host that this side connected to, or None on the side that accepted.

    Raises:
        ConfigError: The site's files cannot be used.
    """
    credentials = credentials_of(token)
    return _context(credentials, dialed is None).wrap_socket(
        sock,
        server_side=dialed is None,
        server_hostname=None if dialed is None else credentials.name or dialed,
        do_handshake_on_connect=False,
    )


def shut_down(sock: socket.socket) -> None:
    """Wake the thread that is blocked on this socket, from any thread.

    SSLSocket.shutdown() is avoided because it first turns encryption off, even for a concurrent send().
    """
    with contextlib.suppress(OSError):  # it is closed already
        socket.socket.shutdown(sock, socket.SHUT_RDWR)


@functools.lru_cache(maxsize=8)
def _context(credentials: Credentials, server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    if server:
        context.num_tickets = 0  # a ticket that a sender never reads would turn its close() into a reset
    context.load_verify_locations(cadata=credentials.authorities.decode("ascii", errors="ignore"))
    with open(memory_file("holdfast-key"), "wb", buffering=0) as file:  # ssl takes only paths
        file.write(credentials.key + b"\n" + credentials.chain)
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")  # never prompt for a passphrase
    return context


def tls_options() -> str:
    """The options of this host that all hosts of a job must agree on, as text."""
    options = {"--tls-cert": os.environ.get(env.TLS_CERT), "--encrypt-transfers": encrypts_transfers()}
    return " and ".join(option for option, given in options.items() if given)


def check_tls(address: str, options_of_job: str | None = None) -> None:
    """Check that the other hosts will accept this host's connections. A site's files are tried in a local handshake.

    Args:
        address: The address at which other hosts reach this one.
        options_of_job: The result of tls_options() on the first host, or None if this is the first host.

    Raises:
        ConfigError: The options differ, a file is unusable, or the certificate is not valid for `address`.
    """
    if options_of_job not in (None, own := tls_options()):
        raise ConfigError(
            f"the job runs with {options_of_job or 'no TLS options'}, but this host with {own or 'none'}; pass the "
            "same TLS options on every host"
        )
    if not os.environ.get(env.TLS_CERT):
        return
    try:
        credentials = credentials_of("")
        requests, replies = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = _context(credentials, False).wrap_bio(replies, requests, False, credentials.name or address)
        server = _context(credentials, True).wrap_bio(requests, replies, True)
        for side in (client, server, client, server):
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLError as error:
        reason = str(getattr(error, "verify_message", error)).rstrip(".")
        raise ConfigError(
            f"--tls-cert {os.environ[env.TLS_CERT]} is not accepted: {reason}. It must be "
            f"signed by --tls-ca, allow both client and server use, and hold this host's address or --tls-name"
        ) from None


def check_accepted(coordinator: str) -> None:
    """Raise ConfigError if this host and the job's coordinator reject each other's site certificates.

    gRPC reports that like a coordinator that is down, and its server hangs up without an alert. So does one that is
    exiting, but only once. A coordinator that does not answer is left to the caller's deadlines.
    """
    if os.environ.get(env.TLS_CERT) and _rejection(coordinator) and (reason := _rejection(coordinator)):
        raise ConfigError(f"{reason}; give every host the job's --tls-ca, and a --tls-cert that it has signed")


def _rejection(coordinator: str) -> str:
    credentials = credentials_of("")
    context = _context.__wrapped__(credentials, False)
    context.set_alpn_protocols(["h2"])
    host, port = split(coordinator)
    try:
        with (
            socket.create_connection((host, port), HANDSHAKE_S) as plain,
            context.wrap_socket(plain, server_hostname=credentials.name or host) as secured,
            contextlib.suppress(ssl.SSLError, ConnectionError),
        ):
            if secured.recv(1):  # An HTTP/2 server sends its settings to a client that it accepts.
                return ""
    except ssl.SSLCertVerificationError as error:
        return f"this host rejects the certificate of the coordinator at {coordinator} ({error.verify_message})"
    except OSError:
        return ""
    return f"the coordinator at {coordinator} rejects the certificate {os.environ[env.TLS_CERT]}"
