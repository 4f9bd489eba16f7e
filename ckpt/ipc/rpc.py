"""Framed RPC between the processes of a job: a JSON header, a binary payload, and errors as values.

    frame     | 4 B header length | 4 B payload length | JSON object | payload |    unix sockets: + one descriptor
    request   {"op": …, …} ─▶ operation ─▶ {…} or {"error": {"code", "message", "fields"}}        answered in order

    same host     Client ── hello: job, token, role … ──▶ Server(greet=LocalAuthenticator(…))
    other hosts   connect() ◀── handshake.py ──▶ Server(greet=key.welcome)

The server runs one thread per connection, so a slow request delays only its own caller. Retries are up to the caller.
Invariants:

* No request is answered before authentication. A bad frame or request closes only its own connection.
* Every wait has a deadline, per frame and not per byte. Every length is checked against its limit before use.
* A client is closed when a call is interrupted, so no call ever receives the answer to another call.
* A received descriptor is either taken by a request that announces one or closed with the connection.
"""

import hmac
import json
import logging
import math
import os
import select
import socket
import ssl
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final

from holdfast.proto import errors
from holdfast.proto.closing import Closing
from holdfast.proto.errors import ConfigError, HoldfastError, PeerLost, ProtocolViolation
from holdfast.proto.net.tls.credentials import shut_down, wrap

from .sockets import has_ended, user_of

log = logging.getLogger("holdfast.rpc")

FDS_MAX: Final = 4
"""Limit on received descriptors queued at one end of a connection. A message carries at most one."""
HELLO_S: Final = 5.0
"""Deadline for a caller to authenticate. Holdfast's clients do so in their constructor."""
PATIENCE_S: Final = 5.0
"""Deadline to finish sending or receiving a frame, before the allowance for its length."""
CONNECTIONS_MAX: Final = 512
_SLOWEST_BYTES_PER_S: Final = 1_000_000
"""A peer slower than this is treated as lost."""
_INTEGER_MAX: Final = 1 << 62
_LENGTHS: Final = struct.Struct("!II")
_JSON: Final = json.JSONEncoder(separators=(",", ":"), allow_nan=False)
_FD: Final = struct.Struct("i")
_ERRORS: Final = {
    kind.__name__: kind
    for kind in (
        errors.ConfigError,
        errors.SnapshotError,
        errors.SnapshotIncomplete,
        errors.SnapshotCorrupt,
        errors.ProtocolViolation,
    )
}

Bytes = memoryview | bytes | bytearray
Values = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class FrameLimits:
    """Size limits for an incoming frame."""

    header_bytes: int
    payload_bytes: int = 0


WIDE: Final = FrameLimits(1 << 20, 8 << 20)
"""Limits for connections between hosts."""


def error_value(error: HoldfastError) -> dict[str, Any]:
    """Serialize an error as JSON: only its class name, message and fields."""
    fields = {key: value if isinstance(value, (int, str)) else str(value) for key, value in error.fields.items()}
    return {"code": type(error).__name__, "message": error.message, "fields": fields}


def error_from(value: object) -> HoldfastError:
    """Rebuild the error that the peer sent. An unknown class name becomes a ProtocolViolation."""
    if not isinstance(value, dict) or not isinstance(value.get("fields", {}), dict):
        return ProtocolViolation("the peer sent a malformed error")
    fields = {str(key): item for key, item in value.get("fields", {}).items() if key not in ("message", "self")}
    return _ERRORS.get(str(value.get("code")), ProtocolViolation)(str(value.get("message")), **fields)


class Channel:
    """One connection, for one thread at a time."""

    def __init__(self, sock: socket.socket, patience_s: float, limits: FrameLimits = WIDE) -> None:
        self.sock = sock
        self.patience_s = patience_s
        self.until = math.inf
        """Monotonic time that additionally bounds every wait."""
        self.owed = 0
        """Number of requests whose answers have not been read yet."""
        self._limits = limits
        self._fds: deque[int] = deque()
        self._local = sock.family == socket.AF_UNIX
        if not self._local:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # requests are small and pipelined
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def encrypt(self, token: str, *, dialed: str | None) -> None:
        """Continue over TLS. `dialed` is the server's host, or None in the server. Raises OSError."""
        self.sock = wrap(self.sock, token, dialed=dialed)
        self._patience(self._deadline(0))
        self.sock.do_handshake()

    def packed(self, header: Values, payload_bytes: int = 0) -> bytes:
        """Encode a frame without its payload. Raises ProtocolViolation if the header is too long."""
        body = _JSON.encode(header).encode()
        if len(body) > self._limits.header_bytes:
            raise ProtocolViolation("the message is too long", nbytes=len(body), limit=self._limits.header_bytes)
        return _LENGTHS.pack(len(body), payload_bytes) + body

    def send(self, header: Values, payload: Bytes = b"", *, fd: int = -1) -> None:
        """Send one frame without copying the payload. A descriptor is sent with the first byte."""
        self.send_raw(self.packed(header, len(payload)), payload, fd=fd)

    def send_raw(self, head: bytes, payload: Bytes = b"", *, fd: int = -1) -> None:
        """Send raw bytes, usually in one sendmsg() call."""
        first, rest = memoryview(head), memoryview(payload)
        deadline = self._deadline(len(first) + len(rest))
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, _FD.pack(fd))] if fd >= 0 else []
        while first or rest:
            self._patience(deadline)
            encrypted = isinstance(self.sock, ssl.SSLSocket)  # which has no sendmsg()
            sent = self.sock.send(first or rest) if encrypted else self.sock.sendmsg([first, rest], rights)
            rest, first, rights = rest[max(0, sent - len(first)) :], first[sent:], []

    def receive(self, *, wait_s: float = 0.0) -> tuple[dict[str, Any], int]:
        """Return the next header and its payload length. The caller must read the payload.

        `wait_s` is a longer timeout for the first byte. Raises EOFError if the peer has closed the connection.
        """
        lengths = bytearray(_LENGTHS.size)
        came = self._some(memoryview(lengths), time.monotonic() + (wait_s or self.patience_s))
        self.take(memoryview(lengths)[came:])
        header_bytes, payload_bytes = _LENGTHS.unpack(lengths)
        if header_bytes > self._limits.header_bytes or payload_bytes > self._limits.payload_bytes:
            raise ProtocolViolation("the frame is too long", header=header_bytes, payload=payload_bytes)
        body = bytearray(header_bytes)
        self.take(memoryview(body))
        try:
            header = json.loads(body)
        except (ValueError, RecursionError) as error:
            raise ProtocolViolation("the header is not JSON", reason=str(error)) from error
        if not isinstance(header, dict):
            raise ProtocolViolation("the header is not an object")
        return header, payload_bytes

    def take(self, into: memoryview) -> None:
        """Fill `into` with the next bytes."""
        deadline = self._deadline(len(into))
        while into:
            into = into[self._some(into, deadline) :]

    def payload(self, nbytes: int) -> bytes:
        """Read the next `nbytes` into a new buffer."""
        data = bytearray(nbytes)
        self.take(memoryview(data))
        return bytes(data)

    def take_fd(self) -> int:
        """Return the descriptor that the last message announced. The caller owns it."""
        if not self._fds:
            raise ProtocolViolation("the message announces a descriptor but carries none")
        return self._fds.popleft()

    # ---- requests -----------------------------------------------------------------------------------------

    def request(self, header: Values, payload: Bytes = b"") -> None:
        """Send a request without waiting for its answer."""
        self.send(header, payload)
        self.owed += 1

    def answer(self, *, wait_s: float = 0.0) -> tuple[dict[str, Any], int]:
        """Return the next answer and the length of its unread payload, or raise the error that the peer sent."""
        answer, nbytes = self.receive(wait_s=self.patience_s + wait_s)
        self.owed -= 1
        if "error" in answer:
            raise error_from(answer["error"])
        return answer, nbytes

    def ask(self, header: Values, payload: Bytes = b"", *, wait_s: float = 0.0) -> tuple[dict[str, Any], bytes]:
        self.request(header, payload)
        answer, nbytes = self.answer(wait_s=wait_s)
        return answer, self.payload(nbytes)

    def wake(self) -> None:
        """Interrupt the owner's wait from another thread.

        Closing the socket instead could leave the owner waiting on a closed or reused descriptor.
        """
        shut_down(self.sock)

    def close(self) -> None:
        """Close the connection. Only the owning thread may call this."""
        self.wake()
        self.sock.close()
        while self._fds:
            os.close(self._fds.popleft())

    def _some(self, into: memoryview, deadline: float) -> int:
        """Read the available bytes, waiting for at least one."""
        self._patience(deadline)
        if self._local:
            room = socket.CMSG_SPACE(_FD.size * FDS_MAX)
            count, control, flags, _ = self.sock.recvmsg_into([into], room, socket.MSG_CMSG_CLOEXEC)
            for level, kind, raw in control:
                if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                    self._fds.extend(fd for (fd,) in _FD.iter_unpack(raw[: len(raw) - len(raw) % _FD.size]))
            if flags & socket.MSG_CTRUNC or len(self._fds) > FDS_MAX:
                raise ProtocolViolation("received too many descriptors for a message or for this process's limit")
        else:
            count = self.sock.recv_into(into)
        if not count:
            raise EOFError("the peer closed the connection")
        return count

    def _deadline(self, nbytes: int) -> float:
        return time.monotonic() + self.patience_s + nbytes / _SLOWEST_BYTES_PER_S

    def _patience(self, deadline: float) -> None:
        left = min(deadline, self.until) - time.monotonic()
        if left <= 0:
            raise TimeoutError("the peer is too slow")
        self.sock.settimeout(left if left < math.inf else None)


@dataclass(frozen=True, slots=True)
class LocalAuthenticator:
    """Authenticates local callers: they need the same user, the job token, and one of `roles`."""

    what: str
    """The server's name in messages, such as "snapshot manager"."""
    job: str
    token: str
    roles: Collection[str]

    def __call__(self, channel: Channel) -> dict[str, Any]:
        """Return the caller's hello message. A refusal is sent to the caller and then raised as an OSError."""
        if (uid := user_of(channel.sock)) != os.getuid():
            raise ProtocolViolation("the caller belongs to another user", uid=uid)
        hello, nbytes = channel.receive()
        if hello.get("op") != "hello" or nbytes:
            raise ProtocolViolation("the first message is not hello", op=repr(hello.get("op"))[:40])
        role, refusal = hello.get("role"), None
        if not hmac.compare_digest(str(hello.get("token")).encode(errors="surrogatepass"), self.token.encode()):
            refusal = ConfigError("wrong job token")
        elif hello.get("job") != self.job:
            refusal = ConfigError(f"the {self.what} belongs to another job", job=self.job)
        elif not isinstance(role, str) or role not in self.roles:
            refusal = ConfigError("unknown role", role=role)
        if refusal is not None:
            channel.send({"error": error_value(refusal)})
            raise ConnectionRefusedError(str(refusal))
        channel.send({"pid": os.getpid()})
        return hello


@dataclass(frozen=True, slots=True)
class Call:
    """A request that is being handled."""

    channel: Channel
    caller: Values
    """The caller's hello message, which has at least "role"."""
    header: dict[str, Any]
    payload: memoryview
    """Valid until the answer is sent."""

    def answer(self, values: Values, payload: Bytes = b"", *, fd: int = -1) -> None:
        """Send the answer now, optionally with a payload or a descriptor. Takes ownership of `fd`."""
        try:
            self.channel.send(values, payload, fd=fd)
        finally:
            if fd >= 0:
                os.close(fd)

    def integer(self, key: str, high: int = _INTEGER_MAX, *, low: int = 0) -> int:
        """Return a request field that must be an integer in [low, high], or raise ProtocolViolation."""
        return integer(self.header, key, high, low=low)


def integer(values: Values, key: str, high: int = _INTEGER_MAX, *, low: int = 0) -> int:
    """Return a field that must be an integer in [low, high], or raise ProtocolViolation."""
    value = values.get(key)
    if type(value) is not int or not low <= value <= high:
        raise ProtocolViolation(f"{key} is not a number in {low}..{high}", value=repr(value)[:40])
    return value


Operation = Callable[[Call], Values | None]
"""Returns the answer's values, or None if it has already answered. A HoldfastError that it raises is sent as the
answer, except for ProtocolViolation, which closes the connection.
"""
Operations = Mapping[str, tuple[Collection[str], Operation]]
"""Maps an operation's name to the roles allowed to call it and its handler."""
_UNKNOWN: Final[tuple[Collection[str], Operation]] = (), lambda call: None
_STRANGER: Final[Values] = {"role": ""}


class Server:
    """Accepts connections and serves each in its own thread, one request at a time."""

    def __init__(
        self,
        listener: socket.socket,
        greet: Callable[[Channel], Values],
        operations: Operations,
        *,
        limits: FrameLimits,
        patience_s: float = PATIENCE_S,
        idle_s: float = math.inf,
    ) -> None:
        """`greet` authenticates a caller. A connection without a request for `idle_s` is closed."""
        self._listener = listener
        self._greet = greet
        self._operations = operations
        self._limits = limits
        self._patience_s = patience_s
        self._idle_s = idle_s
        self._lock = threading.Lock()
        self._callers: dict[Channel, Values] = {}
        self._closed = False
        self._wake_fd: Final = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._poll = select.poll()
        self._poll.register(listener, select.POLLIN)
        self._poll.register(self._wake_fd, select.POLLIN)
        listener.setblocking(False)
        self.refused = 0
        """Number of connections that were refused, or closed for a protocol violation."""

    def callers(self) -> list[Values]:
        """Return each connection's hello message. Its "role" is empty until it has authenticated."""
        with self._lock:
            return list(self._callers.values())

    def run(self) -> None:
        """Accept until close()."""
        while not self._closed:
            self.accept()
        self._listener.close()

    def accept(self, timeout_s: float = math.inf) -> None:
        """Accept one connection. Also returns after `timeout_s`, on wake(), and when callers() changes."""
        ready = dict(self._poll.poll(None if timeout_s == math.inf else 1000 * timeout_s))
        if self._wake_fd in ready:
            os.eventfd_read(self._wake_fd)
        if self._listener.fileno() in ready and not self._closed:
            self._accept()

    def wake(self) -> None:
        """Make accept() return (any thread, or a signal handler)."""
        os.eventfd_write(self._wake_fd, 1)

    def close(self) -> None:
        """Stop accepting connections (any thread). Open connections continue to be served."""
        self._closed = True
        self.wake()

    # ---- one connection -----------------------------------------------------------------------------------

    def _accept(self) -> None:
        try:
            sock, _ = self._listener.accept()
            channel = Channel(sock, self._patience_s, self._limits)
        except BlockingIOError:  # the caller has already disconnected
            return
        except OSError as error:
            log.warning("could not accept a connection: %s", error)
            time.sleep(0.05)  # out of descriptors: wait for one to be closed
            return
        with self._lock:
            self._callers[channel] = _STRANGER
            count = len(self._callers)
        try:
            if count > CONNECTIONS_MAX:
                raise RuntimeError(f"the limit of {CONNECTIONS_MAX} connections is reached")
            threading.Thread(target=self._serve, args=(channel,), name="serve", daemon=True).start()
        except RuntimeError as error:  # or no thread could be started; the server's state matters more than one caller
            log.warning("connection refused: %s", error)
            self._end(channel, refused=True)

    def _serve(self, channel: Channel) -> None:
        caller, refused = _STRANGER, False
        try:
            channel.until = time.monotonic() + HELLO_S
            caller = self._greet(channel)
            channel.until = math.inf
            with self._lock:
                self._callers[channel] = caller
            self.wake()
            room = memoryview(b"")
            while True:
                header, nbytes = channel.receive(wait_s=self._idle_s)
                if nbytes > len(room):
                    room = memoryview(bytearray(nbytes))
                channel.take(room[:nbytes])
                self._answer(Call(channel, caller, header, room[:nbytes]))
        except EOFError:
            return
        except ProtocolViolation as error:
            refused = True
            log.warning("closed the connection from %s: %s", caller["role"] or "an unknown caller", error)
        except OSError as error:
            log.info("lost the connection from %s: %s", caller["role"] or "an unknown caller", error)
        finally:
            self._end(channel, refused=refused)

    def _end(self, channel: Channel, *, refused: bool) -> None:
        with self._lock:  # a connection leaves callers() and closes atomically
            self.refused += refused
            del self._callers[channel]
            channel.close()
        self.wake()

    def _answer(self, call: Call) -> None:
        op, role = call.header.get("op"), call.caller["role"]
        roles, operation = self._operations.get(op if isinstance(op, str) else "", _UNKNOWN)
        if role not in roles:
            raise ProtocolViolation("unknown operation, or not allowed for this role", op=repr(op)[:40], role=role)
        try:
            values = operation(call)
        except ProtocolViolation:
            raise
        except HoldfastError as error:
            values = {"error": error_value(error)}
        if values is not None:
            call.answer(values)


class Client(Closing):
    """Blocking calls to a local process, from any thread, one at a time. It is closed after PeerLost."""

    def __init__(
        self, name: str, what: str, *, limits: FrameLimits, timeout_s: float, hello_s: float, **hello: Any
    ) -> None:
        """Connect to the abstract socket `name` and send `hello`. `what` names the server in messages.

        Raises PeerLost if the server does not answer, and ConfigError if it refuses the connection.
        """
        self._what = what
        self._timeout_s = timeout_s
        self._lock = threading.Lock()
        self._closed = False
        try:
            sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        except OSError as error:  # no free descriptor: callers retry after PeerLost
            raise PeerLost(f"cannot connect to the {what}", reason=str(error)) from error
        self._channel = Channel(sock, timeout_s, limits)
        try:
            sock.settimeout(hello_s)
            sock.connect(f"\0{name}")
            if (uid := user_of(sock)) != os.getuid():  # any user can bind a name that can be guessed
                raise ConnectionRefusedError(f"the socket belongs to user {uid}")
            self.pid: Final = int(self._call("hello", hello_s, **hello)["pid"])
        except OSError as error:
            self.close()
            raise PeerLost(f"cannot reach the {what}", socket=name, reason=str(error)) from error
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Close the connection. A call in progress in another thread raises PeerLost."""
        self._closed = True
        self._channel.wake()
        if self._lock.acquire(timeout=PATIENCE_S):
            try:
                self._channel.close()
            finally:
                self._lock.release()

    @property
    def is_lost(self) -> bool:
        """Whether either side has closed the connection. Sends no request."""
        return self._closed or has_ended(self._channel.sock)

    def _call(
        self,
        op: str,
        timeout_s: float = 0.0,
        *,
        payload: Bytes = b"",
        fd: int = -1,
        want_fd: bool = False,
        **values: Any,
    ) -> dict[str, Any]:
        """Send one request and return its answer. With `want_fd`, the answer's descriptor is under "fd"."""
        # Another thread's call may be slow for a good reason, so the wait for the lock uses the full timeout.
        if not self._lock.acquire(timeout=self._timeout_s):
            raise PeerLost(f"an earlier call to the {self._what} is still pending", op=op, timeout_s=self._timeout_s)
        channel = self._channel
        try:
            if self._closed:
                raise PeerLost(f"the connection to the {self._what} is closed", op=op)
            head = channel.packed({"op": op, **values}, len(payload))
            channel.until = time.monotonic() + (timeout_s or self._timeout_s)
            try:
                channel.send_raw(head, payload, fd=fd)
                reply, nbytes = channel.receive(wait_s=math.inf)
                if nbytes:
                    raise ProtocolViolation("the answer has an unexpected payload", nbytes=nbytes)
                if want_fd and "error" not in reply:
                    reply["fd"] = channel.take_fd()
            except (OSError, EOFError, ProtocolViolation) as error:
                self._abandon()
                reason = "no answer in time" if isinstance(error, TimeoutError) else str(error)
                raise PeerLost(f"lost the {self._what}", op=op, reason=reason) from error
            except BaseException:
                self._abandon()  # e.g. KeyboardInterrupt: the next call would read this call's answer
                raise
        finally:
            self._lock.release()
        if "error" in reply:
            raise error_from(reply["error"])
        return reply

    def _abandon(self) -> None:
        self._closed = True
        self._channel.close()
