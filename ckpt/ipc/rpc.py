"""One framed RPC between the processes of a job: a JSON header, bytes behind it, errors as values.

    frame     | 4 B length of the header | 4 B length of the payload | JSON object | payload |    unix: + a descriptor
    request   {"op": …, …} ─▶ operation ─▶ {…} or {"error": {"code", "message", "fields"}}        answered in order

    same host   Client ── hello: job, token, role … ──▶ Server(greet=Doorman(…))     the kernel vouches for the user
    other hosts connect() ◀── nonces, HMAC(token) ────▶ Server(greet=key.welcome)    the token itself never travels

Each connection has a thread of its own at the server: who asks for something long keeps only itself waiting. Both
proofs name their side and the job, so one side's is never the other's, and both nonces, so an old one proves nothing.
They say who speaks; they do not hide or sign what is said. Not here: what is asked, what is tried again. Invariants:

* nothing is answered before the caller has shown who it is; a bad frame or request ends its own connection only;
* every wait has a deadline, for a frame as a whole and not for each byte; no length is trusted before it is compared
  with its limit;
* a client on which a call broke off is closed, so no call ever gets another's answer;
* a descriptor that arrives is taken by a request that announces one, or closed with the connection.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import json
import logging
import math
import os
import select
import socket
import struct
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from holdfast.proto import errors
from holdfast.proto.address import split
from holdfast.proto.errors import ConfigError, HoldfastError, PeerLost, ProtocolViolation

from .sockets import has_ended, user_of

log = logging.getLogger("holdfast.rpc")

MAGIC: Final = b"HFP1"
NONCE_BYTES: Final = 32
PROOF_BYTES: Final = 32
FDS_MAX: Final = 4
"""Descriptors that may wait at one end of a connection; a message takes one at most."""
HELLO_S: Final = 5.0
"""A caller has shown who it is by then; ours do it in their constructor."""
PATIENCE_S: Final = 5.0
"""A frame that has begun is whole after this and what its length takes, in either direction."""
CONNECTIONS_MAX: Final = 512
_SLOWEST_BYTES_PER_S: Final = 1_000_000
"""A peer slower than this is as good as lost."""
_SOCKET_BYTES: Final = 4 << 20
_INTEGER_MAX: Final = 1 << 62
_LENGTHS: Final = struct.Struct("!II")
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
    """The longest frame that is taken."""

    header_bytes: int
    payload_bytes: int = 0


WIDE: Final = FrameLimits(1 << 20, 8 << 20)
"""Between hosts."""


def error_value(error: HoldfastError) -> dict[str, Any]:
    """An error as JSON: its name, message and fields, never an object."""
    fields = {key: value if isinstance(value, (int, str)) else str(value) for key, value in error.fields.items()}
    return {"code": type(error).__name__, "message": error.message, "fields": fields}


def error_from(value: object) -> HoldfastError:
    """The error that the other end described; an unknown name is a ProtocolViolation."""
    if not isinstance(value, dict) or not isinstance(value.get("fields", {}), dict):
        return ProtocolViolation("an error that cannot be read")
    fields = {str(key): item for key, item in value.get("fields", {}).items() if key not in ("message", "self")}
    return _ERRORS.get(str(value.get("code")), ProtocolViolation)(str(value.get("message")), **fields)


# ---- frames -------------------------------------------------------------------------------------------------


class Channel:
    """One connection. One thread at a time in each direction."""

    def __init__(self, sock: socket.socket, patience_s: float, limits: FrameLimits = WIDE) -> None:
        self.sock: Final = sock
        self.patience_s = patience_s
        self.until = math.inf
        """Whatever is waited for ends by then, too."""
        self.owed = 0
        """Answers that have not been taken."""
        self._limits = limits
        self._fds: deque[int] = deque()
        self._local = sock.family == socket.AF_UNIX
        if not self._local:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # requests are small and many are under way
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)

    def packed(self, header: Values, payload_bytes: int = 0) -> bytes:
        """A frame up to its payload. ProtocolViolation: it is too long for the other end."""
        body = json.dumps(header, separators=(",", ":"), allow_nan=False).encode()
        if len(body) > self._limits.header_bytes:
            raise ProtocolViolation("a message that is too long", nbytes=len(body), limit=self._limits.header_bytes)
        return _LENGTHS.pack(len(body), payload_bytes) + body

    def send(self, header: Values, payload: Bytes = b"", *, fd: int = -1) -> None:
        """One frame; the payload goes from where it lies, a descriptor with the first byte."""
        self.send_raw(self.packed(header, len(payload)), payload, fd=fd)

    def send_raw(self, head: bytes, payload: Bytes = b"", *, fd: int = -1) -> None:
        """Bytes, in one sendmsg() as a rule."""
        first, rest = memoryview(head), memoryview(payload)
        deadline = self._deadline(len(first) + len(rest))
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, _FD.pack(fd))] if fd >= 0 else []
        while first or rest:
            self._patience(deadline)
            sent = self.sock.sendmsg([first, rest], rights)
            rest, first, rights = rest[max(0, sent - len(first)) :], first[sent:], []

    def receive(self, *, wait_s: float = 0.0) -> tuple[dict[str, Any], int]:
        """The next header and the length of its payload, which the caller takes. EOFError: the end.

        `wait_s`: for the first byte, if that may take longer than the rest.
        """
        lengths = bytearray(_LENGTHS.size)
        came = self._some(memoryview(lengths), time.monotonic() + (wait_s or self.patience_s))
        self.take(memoryview(lengths)[came:])
        header_bytes, payload_bytes = _LENGTHS.unpack(lengths)
        if header_bytes > self._limits.header_bytes or payload_bytes > self._limits.payload_bytes:
            raise ProtocolViolation("a frame that is too long", header=header_bytes, payload=payload_bytes)
        body = bytearray(header_bytes)
        self.take(memoryview(body))
        try:
            header = json.loads(body)
        except (ValueError, RecursionError) as error:
            raise ProtocolViolation("a header that is not JSON", reason=str(error)) from error
        if not isinstance(header, dict):
            raise ProtocolViolation("a header that is not an object")
        return header, payload_bytes

    def take(self, into: memoryview) -> None:
        """Fill `into` with the next bytes."""
        deadline = self._deadline(len(into))
        while into:
            into = into[self._some(into, deadline) :]

    def payload(self, nbytes: int) -> bytes:
        """The next bytes, in memory of their own."""
        data = bytearray(nbytes)
        self.take(memoryview(data))
        return bytes(data)

    def take_fd(self) -> int:
        """The descriptor that the message just taken announced; the caller owns it."""
        if not self._fds:
            raise ProtocolViolation("a message without the descriptor that it announces")
        return self._fds.popleft()

    # ---- requests -----------------------------------------------------------------------------------------

    def request(self, header: Values, payload: Bytes = b"") -> None:
        """Ask something, to be answered later."""
        self.send(header, payload)
        self.owed += 1

    def answer(self, *, wait_s: float = 0.0) -> tuple[dict[str, Any], int]:
        """The next answer and the length of its payload, which the caller takes. Raises what the peer refused with."""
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
        """From another thread: what its owner waits for ends. Closing it here could leave the owner waiting for
        a descriptor that is no more, or for somebody else's."""
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """End it; the owner only."""
        self.wake()
        self.sock.close()
        while self._fds:
            os.close(self._fds.popleft())

    def _some(self, into: memoryview, deadline: float) -> int:
        """Bytes that are there, one at least."""
        self._patience(deadline)
        if self._local:
            room = socket.CMSG_SPACE(_FD.size * FDS_MAX)
            count, control, flags, _ = self.sock.recvmsg_into([into], room, socket.MSG_CMSG_CLOEXEC)
            for level, kind, raw in control:
                if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
                    self._fds.extend(fd for (fd,) in _FD.iter_unpack(raw[: len(raw) - len(raw) % _FD.size]))
            if flags & socket.MSG_CTRUNC or len(self._fds) > FDS_MAX:
                raise ProtocolViolation("more descriptors than any message has, or than this process may open")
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


# ---- who calls ----------------------------------------------------------------------------------------------


class Key:
    """What processes of one job know, on whatever host: proved to each other, never sent."""

    def __init__(self, job: str, token: str) -> None:
        self._key = hashlib.sha256(b"holdfast protector\0" + token.encode()).digest()
        self._job = hashlib.sha256(job.encode()).digest()

    def proof(self, role: bytes, first: bytes, second: bytes) -> bytes:
        """That `role` knows the key, to whoever chose one of the nonces."""
        return hmac.digest(self._key, MAGIC + role + self._job + first + second, "sha256")

    def introduce(self, channel: Channel) -> None:
        """The caller's side. PeerLost: the other side does not know the key."""
        mine = os.urandom(NONCE_BYTES)
        channel.send_raw(MAGIC + mine)
        answer = channel.payload(NONCE_BYTES + PROOF_BYTES)
        theirs, proof = answer[:NONCE_BYTES], answer[NONCE_BYTES:]
        if not hmac.compare_digest(proof, self.proof(b"server", mine, theirs)):
            raise PeerLost("a peer without the job key")
        channel.send_raw(self.proof(b"client", theirs, mine))

    def welcome(self, channel: Channel) -> dict[str, Any]:
        """The server's side. ProtocolViolation for whoever is not one of us."""
        begin = channel.payload(len(MAGIC) + NONCE_BYTES)
        if begin[: len(MAGIC)] != MAGIC:
            raise ProtocolViolation("not a process of ours")
        theirs, mine = begin[len(MAGIC) :], os.urandom(NONCE_BYTES)
        channel.send_raw(mine + self.proof(b"server", theirs, mine))
        if not hmac.compare_digest(channel.payload(PROOF_BYTES), self.proof(b"client", mine, theirs)):
            raise ProtocolViolation("a peer without the job key")
        return {"role": "peer"}


def connect(address: str, key: Key, *, patience_s: float) -> Channel:
    """A connection to a process of another host that proved that it knows the key. PeerLost if there is none."""
    channel: Channel | None = None
    try:
        sock = socket.create_connection(split(address), timeout=patience_s)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SOCKET_BYTES)
        channel = Channel(sock, patience_s)
        key.introduce(channel)
    except (OSError, EOFError, ValueError, PeerLost) as error:
        if channel is not None:
            channel.close()
        reason = error.message if isinstance(error, PeerLost) else str(error) or type(error).__name__
        raise PeerLost("cannot reach a peer", address=address, reason=reason) from error
    return channel


@dataclass(frozen=True, slots=True)
class Doorman:
    """Greets processes of this host: of our own user, with the job's token, in one of these roles."""

    what: str
    """Who we are, such as "snapshot manager"."""
    job: str
    token: str
    roles: Collection[str]

    def __call__(self, channel: Channel) -> dict[str, Any]:
        """What the caller says of itself. A refusal is told, and then raised as an OSError."""
        if (uid := user_of(channel.sock)) != os.getuid():
            raise ProtocolViolation("a process of another user", uid=uid)
        hello, nbytes = channel.receive()
        if hello.get("op") != "hello" or nbytes:
            raise ProtocolViolation("the first message is not hello", op=repr(hello.get("op"))[:40])
        role, refusal = hello.get("role"), None
        if not hmac.compare_digest(str(hello.get("token")).encode(errors="surrogatepass"), self.token.encode()):
            refusal = ConfigError("wrong job token")
        elif hello.get("job") != self.job:
            refusal = ConfigError(f"the {self.what} of another job", job=self.job)
        elif not isinstance(role, str) or role not in self.roles:
            refusal = ConfigError("an unknown role", role=role)
        if refusal is not None:
            channel.send({"error": error_value(refusal)})
            raise ConnectionRefusedError(str(refusal))
        channel.send({"pid": os.getpid()})
        return hello


# ---- the server ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Call:
    """A request, while it is answered."""

    channel: Channel
    caller: Values
    """What it said of itself; "role" at least."""
    header: dict[str, Any]
    payload: memoryview
    """Valid until the answer."""

    def answer(self, values: Values, payload: Bytes = b"", *, fd: int = -1) -> None:
        """Answer it now, with more than values; owns `fd`."""
        try:
            self.channel.send(values, payload, fd=fd)
        finally:
            if fd >= 0:
                os.close(fd)

    def integer(self, key: str, high: int = _INTEGER_MAX, *, low: int = 0) -> int:
        """A field of the request that is a whole number in [low, high]; ProtocolViolation if it is not."""
        return integer(self.header, key, high, low=low)


def integer(values: Values, key: str, high: int = _INTEGER_MAX, *, low: int = 0) -> int:
    """A field that is a whole number in [low, high]; ProtocolViolation if it is not."""
    value = values.get(key)
    if type(value) is not int or not low <= value <= high:
        raise ProtocolViolation(f"{key} is not a number in {low}..{high}", value=repr(value)[:40])
    return value


Operation = Callable[[Call], Values | None]
"""Returns the values of the answer, or None if it has answered. A HoldfastError is an answer too, but for a
ProtocolViolation, which ends the connection."""
Operations = Mapping[str, tuple[Collection[str], Operation]]
"""By name: the roles that may ask for it, and what it is."""
_UNKNOWN: Final[tuple[Collection[str], Operation]] = (), lambda call: None
_STRANGER: Final[Values] = {"role": ""}


class Server:
    """Accepts connections, and answers each in a thread of its own, one request after the other."""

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
        """`greet`: finds out who calls. `idle_s`: a connection without a request for so long is closed."""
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
        """Connections that were turned away, or ended for what they sent."""

    def callers(self) -> list[Values]:
        """What each connection said of itself; its "role" is empty until it has shown who it is."""
        with self._lock:
            return list(self._callers.values())

    def run(self) -> None:
        """Accept until close()."""
        while not self._closed:
            self.accept()
        self._listener.close()

    def accept(self, timeout_s: float = math.inf) -> None:
        """Take the next connection. Returns without one after `timeout_s`, at wake(), and when callers() changed."""
        ready = dict(self._poll.poll(None if timeout_s == math.inf else 1000 * timeout_s))
        if self._wake_fd in ready:
            os.eventfd_read(self._wake_fd)
        if self._listener.fileno() in ready and not self._closed:
            self._accept()

    def wake(self) -> None:
        """Make accept() return (any thread, or a signal handler)."""
        os.eventfd_write(self._wake_fd, 1)

    def close(self) -> None:
        """Accept nobody any more (any thread). Connections that are open go on."""
        self._closed = True
        self.wake()

    # ---- one connection -----------------------------------------------------------------------------------

    def _accept(self) -> None:
        try:
            sock, _ = self._listener.accept()
            channel = Channel(sock, self._patience_s, self._limits)
        except BlockingIOError:  # the caller is gone already
            return
        except OSError as error:
            log.warning("no connection accepted: %s", error)
            threading.Event().wait(0.05)  # out of descriptors: somebody has to close one first
            return
        with self._lock:
            self._callers[channel] = _STRANGER
            count = len(self._callers)
        try:
            if count > CONNECTIONS_MAX:
                raise RuntimeError(f"there are {CONNECTIONS_MAX}")
            threading.Thread(target=self._serve, args=(channel,), name="serve", daemon=True).start()
        except RuntimeError as error:  # or the system gives us no thread: what we hold matters more than one caller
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
            log.warning("connection of %s ended: %s", caller["role"] or "a stranger", error)
        except OSError as error:
            log.info("connection of %s lost: %s", caller["role"] or "a stranger", error)
        finally:
            self._end(channel, refused=refused)

    def _end(self, channel: Channel, *, refused: bool) -> None:
        with self._lock:  # callers() says that it is gone when it is
            self.refused += refused
            del self._callers[channel]
            channel.close()
        self.wake()

    def _answer(self, call: Call) -> None:
        op, role = call.header.get("op"), call.caller["role"]
        roles, operation = self._operations.get(op if isinstance(op, str) else "", _UNKNOWN)
        if role not in roles:
            raise ProtocolViolation("an operation that is unknown, or not for that role", op=repr(op)[:40], role=role)
        try:
            values = operation(call)
        except ProtocolViolation:
            raise
        except HoldfastError as error:
            values = {"error": error_value(error)}
        if values is not None:
            call.answer(values)


# ---- the client on the same host ----------------------------------------------------------------------------


class Client:
    """Blocking calls to a process of this host, from any thread, one at a time. After PeerLost it is closed."""

    def __init__(
        self, name: str, what: str, *, limits: FrameLimits, timeout_s: float, hello_s: float, **hello: Any
    ) -> None:
        """`name`: of the abstract socket; `what`: who listens there; `hello`: what the caller says of itself.

        PeerLost: nobody answers there. ConfigError: we are refused.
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
            if (uid := user_of(sock)) != os.getuid():  # anybody can take a name that he can guess
                raise ConnectionRefusedError(f"the socket is user {uid}'s")
            self.pid: Final = int(self._call("hello", hello_s, **hello)["pid"])
        except OSError as error:
            self.close()
            raise PeerLost(f"no {what}", socket=name, reason=str(error)) from error
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """End the connection. Wakes a call that is under way in another thread with PeerLost."""
        self._closed = True
        self._channel.wake()
        if self._lock.acquire(timeout=PATIENCE_S):
            try:
                self._channel.close()
            finally:
                self._lock.release()

    @property
    def is_lost(self) -> bool:
        """Whether either side has ended the connection. Makes no call."""
        return self._closed or has_ended(self._channel.sock)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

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
        """Send one request and wait for its answer, with its descriptor as "fd" if one is wanted."""
        # Another thread's call may be one that takes time: that is no reason to think the other process lost.
        if not self._lock.acquire(timeout=self._timeout_s):
            raise PeerLost(f"the {self._what} keeps another call waiting", op=op, timeout_s=self._timeout_s)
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
                    raise ProtocolViolation("an answer with more than values", nbytes=nbytes)
                if want_fd and "error" not in reply:
                    reply["fd"] = channel.take_fd()
            except (OSError, EOFError, ProtocolViolation) as error:
                self._abandon()
                reason = "no answer in time" if isinstance(error, TimeoutError) else str(error)
                raise PeerLost(f"lost the {self._what}", op=op, reason=reason) from error
            except BaseException:
                self._abandon()  # such as KeyboardInterrupt: the answer would be taken for the next call's
                raise
        finally:
            self._lock.release()
        if "error" in reply:
            raise error_from(reply["error"])
        return reply

    def _abandon(self) -> None:
        self._closed = True
        self._channel.close()
