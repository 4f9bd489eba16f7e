"""Opens the gRPC channels and ports of the control plane. All of them use mutual TLS."""

import hmac
import threading
from collections.abc import Iterator, Sequence
from typing import Any, Final

import grpc
import grpc.aio

from ..channel import CHANNEL, TOKEN_HEADER
from .credentials import credentials_of

Options = Sequence[tuple[str, Any]]
WAKE_S: Final = 5.0


def open_channel(address: str, token: str, options: Options = ()) -> grpc.Channel:
    """Open a channel to a coordinator. Raises ConfigError if the site's files cannot be used."""
    return grpc.secure_channel(address, *_client_arguments(token, options))


def open_async_channel(address: str, token: str, options: Options = ()) -> grpc.aio.Channel:
    """Like open_channel(), for asyncio."""
    return grpc.aio.secure_channel(address, *_client_arguments(token, options))


def _client_arguments(token: str, options: Options) -> tuple[grpc.ChannelCredentials, Options]:
    own = credentials_of(token)
    name = [("grpc.ssl_target_name_override", own.name)] if own.name else []
    return grpc.ssl_channel_credentials(own.authorities, own.key, own.chain), [*CHANNEL, *name, *options]


def add_port(server: grpc.aio.Server, bind: str, token: str) -> int:
    """Listen on HOST:PORT for clients with a certificate, and return the port. Raises RuntimeError."""
    served = credentials_of(token)

    def configuration() -> Any:
        return grpc.ssl_server_certificate_configuration([(served.key, served.chain)], served.authorities)

    def renewed() -> Any:
        nonlocal served
        before, served = served, credentials_of(token)
        return configuration() if served != before else None

    return server.add_secure_port(bind, grpc.dynamic_ssl_server_credentials(configuration(), renewed, True))


def call_metadata(token: str) -> list[tuple[str, str]]:
    """The metadata that admits a call to this job's coordinators. The token cannot be recovered from it."""
    return [(TOKEN_HEADER, hmac.new(token.encode(errors="surrogateescape"), b"control", "sha256").hexdigest())]


def replies(call: Any) -> Iterator[Any]:
    """Iterate over the replies of a streaming call, outside the main thread.

    gRPC wakes a waiting thread ten times a second so that the main thread can handle signals, and each wake-up takes
    the GIL from training. There is no option for it. Every event also notifies the call's private condition, so this
    thread waits on that for longer. A release of gRPC without it just keeps polling.
    """
    condition: Any = getattr(getattr(call, "_state", None), "condition", None)
    if type(condition) is threading.Condition:
        wait, reader = condition.wait, threading.get_ident()
        vars(condition)["wait"] = lambda timeout=None: wait(WAKE_S if threading.get_ident() == reader else timeout)
    messages: Iterator[Any] = iter(call)
    return messages


def refusal_in(error: grpc.RpcError) -> str:
    """Why the coordinator will never accept this caller, or "" if the call failed for another reason."""
    details = str(error.details())
    if "CERTIFICATE_VERIFY_FAILED" in details:
        return "wrong job token, or TLS certificates of another authority"
    return details if error.code() in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.INVALID_ARGUMENT) else ""
