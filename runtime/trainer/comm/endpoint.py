"""A process's TCP connections to other ranks. They outlive generations, so a recovery reopens only the affected ones.

    sender ══ secret, rank ══ | generation, tag, bytes, checksums | data | ... ══▶ a reader thread ──▶ a Mailbox

A connection carries data in one direction, and the sender opens it for its first message. The sender alone decides
whether to reuse it, so two ranks never have to agree on that. A connection is reused unless the peer's address has
changed, a message on it was interrupted, or the kernel reports a problem with it.
docs/adr/0015-connections-that-last.md explains why this does not use gloo. Invariants:

- A message reaches the mailbox of the generation in which it was sent, or no mailbox.
- A message that fails a checksum ends the generation, and is never delivered. TCP's own checksum is too weak.
- A sender must present the secret in the receiver's address, which only members of the job receive.
- With --encrypt-transfers the connection uses TLS from its first byte, and only its own thread uses it.
- No caller blocks on a socket: a thread sends whatever cannot be written immediately.
"""

import contextlib
import hmac
import os
import signal
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Collection, Mapping
from queue import SimpleQueue
from typing import Final

import numpy as np
import xxhash

from holdfast.ckpt.ipc.sockets import listen, readable
from holdfast.proto.errors import PeerLost
from holdfast.proto.net.address import split
from holdfast.proto.net.tls.credentials import encrypts_transfers, shut_down, wrap

from .mailbox import WAIT_S, Bytes, Mailbox, Message, damage_on

SECRET_BYTES: Final = 16
CONNECT_S: Final = 30.0
"""Timeout for learning a peer's address, for connecting to it, and for the first bytes of an incoming connection."""
CLOSE_S: Final = 2.0
ACCEPT_AGAIN_S: Final = 0.1
INLINE_BYTES: Final = 1 << 18
"""The caller writes messages up to this size itself, which is faster than waking a thread."""
_HELLO: Final = struct.Struct(f"<{SECRET_BYTES}sI")
_FIELDS: Final = struct.Struct("<QIQQ")
"""The generation, the tag, and the size and checksum of the data. Their own checksum completes the header."""
_HEADER_BYTES: Final = _FIELDS.size + 8
_KEEPALIVE: Final = ((socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 12))
"""Closes connections to an unreachable host after three minutes, and keeps firewalls from dropping idle ones."""
_ESTABLISHED: Final = 1
_NOTHING: Final = memoryview(b"")

Dial = Callable[[], tuple[socket.socket, bytes]]


class Endpoint:
    """The connections of one trainer in one process. Only send() and learn() may be called off the main thread."""

    def __init__(self, host: str, rank: int, token: str = "") -> None:
        """`host` is this host's address as other hosts reach it. No socket is opened before listen()."""
        self.rank = rank
        self.address = b""
        self.address_since = 0
        """The first generation that was formed with this address, or 0 if there is none yet."""
        self.last_form = 0
        """The generation as of which the other ranks' addresses are known."""
        self.connects = 0
        """Connections made so far."""
        self._host, self._secret = host, os.urandom(SECRET_BYTES)
        self._tls_token = token if encrypts_transfers() else None
        self._mailbox = Mailbox(0)
        self._changed = threading.Condition()
        self._known: dict[int, bytes] = {}
        self._lacking: set[int] = set()
        self._ask: Callable[[tuple[int, ...]], None] = lambda ranks: None
        self._outgoing: dict[int, _Connection] = {}
        self._reading: dict[socket.socket, threading.Thread] = {}
        self._closed = threading.Event()

    def listen(self) -> None:
        """Start accepting connections, and set `address`. Raises PeerLost if the socket cannot be opened."""
        if self.address:
            return
        try:
            listener, where = listen(self._host, backlog=socket.SOMAXCONN)
            self._serve(listener, self._accept)
        except OSError as error:
            raise PeerLost(f"cannot listen on {self._host}: {error}") from None
        self.address = self._secret + where.encode()

    # ---- generations ----------------------------------------------------------------------------------

    def begin(self, mailbox: Mailbox, links: Collection[int], ask: Callable[[tuple[int, ...]], None]) -> None:
        """Switch to the generation of `mailbox`.

        Addresses and connections are retained for the ranks in `links`. `ask` requests other addresses, which arrive
        through learn().
        """
        with self._changed:
            self._mailbox, self._ask, self._lacking = mailbox, ask, set()
            self._keep(links)

    def form(self, ranks: Collection[int], addresses: Mapping[int, bytes]) -> None:
        """Record the members of the newly formed generation, and the `addresses` that are new since `last_form`."""
        with self._changed:
            self._known.update(addresses)
            self._keep(ranks)
            self.last_form = self._mailbox.generation
            self.address_since = self.address_since or self.last_form

    def learn(self, generation: int, addresses: Mapping[int, bytes]) -> None:
        """Record addresses that were requested in `generation`. Any thread may call this."""
        with self._changed:
            if generation == self._mailbox.generation:
                self._known.update(addresses)
                self._lacking -= addresses.keys()
                self._changed.notify_all()

    def leave(self) -> None:
        """End the generation, closing every connection that still has a message to send."""
        with self._changed:
            for rank in [rank for rank, connection in self._outgoing.items() if connection.busy]:
                if not self._outgoing[rank].address:  # never connected, so request its address again
                    self._known.pop(rank, None)
                self._outgoing.pop(rank).close()
            self._changed.notify_all()

    def close(self) -> None:
        """Close all connections, and wait for the threads, which hold tensors. Data already sent is still delivered."""
        with self._changed:
            self._closed.set()
            threads = [*self._reading.values(), *(connection.thread for connection in self._outgoing.values())]
            for sock in self._reading:
                shut_down(sock)
            self._keep(())
        deadline_s = time.monotonic() + CLOSE_S
        for thread in threads:
            thread.join(max(0.0, deadline_s - time.monotonic()))

    def _keep(self, ranks: Collection[int]) -> None:
        wanted = set(ranks)
        self._known = {rank: address for rank, address in self._known.items() if rank in wanted}
        for rank in [rank for rank, one in self._outgoing.items() if one.address != self._known.get(rank)]:
            self._outgoing.pop(rank).close()

    # ---- sending --------------------------------------------------------------------------------------

    def send(self, mailbox: Mailbox, message: Message, peer: int, tag: int) -> None:
        """Start a send, whose outcome is reported to `mailbox`. Raises Fenced or PeerLost if its generation ended."""
        with self._changed:
            mailbox.check()
            connection = self._outgoing.get(peer)
            if connection is not None and connection.mailbox is not mailbox and not connection.reuse(mailbox):
                self._outgoing.pop(peer).close()
            if peer not in self._outgoing:
                try:
                    self._outgoing[peer] = _Connection(mailbox, self.rank, peer, lambda: self._dial(mailbox, peer))
                except RuntimeError as error:  # the thread could not be started
                    raise PeerLost(f"cannot connect to rank {peer}: {error}") from None
                self.connects += 1
            connection = self._outgoing[peer]
            mailbox.sent[peer] += 1
        fields = _FIELDS.pack(mailbox.generation, tag, len(message.data), _checksum(message.data))
        connection.send(mailbox, _header(fields, self.rank), message)

    def _dial(self, mailbox: Mailbox, peer: int) -> tuple[socket.socket, bytes]:
        """Connect to a peer, and return the socket with the peer's address. Raises OSError."""
        address = self._find(mailbox, peer)
        host, port = split(address[SECRET_BYTES:].decode())
        return self._secured(socket.create_connection((host, port), CONNECT_S), host), address

    def _secured(self, sock: socket.socket, dialed: str | None) -> socket.socket:
        if self._tls_token is None:
            return sock
        # ssl cannot pass MSG_NOSIGNAL. The mask applies to this thread and to the threads that it starts.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])
        return wrap(sock, self._tls_token, dialed=dialed)

    def _find(self, mailbox: Mailbox, peer: int) -> bytes:
        """Return the peer's address, requesting and awaiting it if necessary. Raises TimeoutError."""
        with self._changed:
            if peer in self._known:
                return self._known[peer]
            self._lacking.add(peer)
            self._ask(tuple(sorted(self._lacking)))
            self._changed.wait_for(lambda: peer in self._known or mailbox.over, CONNECT_S)
            if peer not in self._known:
                raise TimeoutError("its address is not known")
            return self._known[peer]

    # ---- receiving ------------------------------------------------------------------------------------

    def _serve(self, sock: socket.socket, work: Callable[[socket.socket], None]) -> None:
        """Run `work` in a thread that owns the socket. Raises OSError."""

        def run() -> None:
            try:
                work(sock)
            finally:
                with self._changed:
                    del self._reading[sock]
                    sock.close()

        with self._changed:
            if self._closed.is_set():
                return sock.close()
            thread = threading.Thread(target=run, name="holdfast-receive", daemon=True)
            try:
                thread.start()
            except RuntimeError as error:
                sock.close()
                raise OSError(str(error)) from None
            self._reading[sock] = thread

    def _accept(self, listener: socket.socket) -> None:
        while not self._closed.is_set():
            try:
                if readable(listener, WAIT_S):  # accept() would reserve a file descriptor while it waits
                    self._accept_one(listener)
            # The listener is closed, or descriptors or threads ran out. Linux does not signal when that ends, so retry.
            except OSError as error:
                self._mailbox.fail(f"cannot accept a connection: {error}")
                self._closed.wait(ACCEPT_AGAIN_S)

    def _accept_one(self, listener: socket.socket) -> None:
        sock = listener.accept()[0]
        try:
            sock = self._secured(sock, None)
        except OSError:  # the caller has reset the connection, which must not end the generation
            return sock.close()
        self._serve(sock, self._read)

    def _read(self, sock: socket.socket) -> None:
        """Read the messages of one connection until it closes."""
        source = generation = -1
        try:
            sock.settimeout(CONNECT_S)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # for the TLS handshake
            secret, source = _HELLO.unpack(_receive(sock, np.empty(_HELLO.size, np.uint8)).data)
            if not hmac.compare_digest(secret, self._secret):
                return
            _prepare(sock)
            header: Bytes = np.empty(_HEADER_BYTES, np.uint8)
            while True:
                arrived = _receive(sock, header).tobytes()
                if arrived != _header(arrived[: _FIELDS.size], source):  # The next message cannot be found either.
                    return self._mailbox.fail(damage_on(source, self.rank))
                generation, tag, nbytes, checksum = _FIELDS.unpack_from(arrived)
                self._take(sock, source, generation, tag, nbytes, checksum)
        except (OSError, MemoryError) as error:
            if (mailbox := self._mailbox).generation == generation:
                mailbox.end_of(source, f"from rank {source}: {error}")

    def _take(self, sock: socket.socket, source: int, generation: int, tag: int, nbytes: int, checksum: int) -> None:
        # A message cannot belong to a later generation, because one is formed only after this rank has entered it.
        mailbox = self._mailbox if self._mailbox.generation == generation else None
        receive = mailbox.claim(source, tag, nbytes) if mailbox is not None else None
        data = _receive(sock, receive.data if receive is not None else np.empty(nbytes, np.uint8))
        if mailbox is None:
            return
        mailbox.received[source] += 1
        if _checksum(data) != checksum:
            mailbox.fail(damage_on(source, self.rank))
        elif receive is not None:
            mailbox.finish(receive)
        else:
            mailbox.deliver(source, tag, data)


class _Connection:
    """A connection to one rank. Its thread connects, then sends in order whatever could not be written immediately."""

    def __init__(self, mailbox: Mailbox, rank: int, peer: int, dial: Dial) -> None:
        self.mailbox = mailbox
        """The mailbox of the generation that last used this connection."""
        self.address = b""
        self._peer = peer
        self._socket: socket.socket | None = None
        self._lock = threading.Lock()
        self._queue: SimpleQueue[tuple[Mailbox, bytes, Message, int] | None] = SimpleQueue()
        self._queued = 0
        self._closed = False
        self.thread = threading.Thread(target=self._run, args=(rank, dial), name="holdfast-send", daemon=True)
        self.thread.start()

    @property
    def busy(self) -> bool:
        """Whether a message is not yet completely written."""
        return self._queued > 0

    def reuse(self, mailbox: Mailbox) -> bool:
        """Try to reuse the connection in a new generation. Fails if it is closed, or is retransmitting or probing."""
        with self._lock:
            if self._socket is None or self._queued:
                return False
            state, _, retransmits, probes = self._socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)
            self.mailbox = mailbox
            return state == _ESTABLISHED and not retransmits and not probes

    def send(self, mailbox: Mailbox, header: bytes, message: Message) -> None:
        """Send a message after all earlier ones."""
        with self._lock:
            sent = 0
            inline = len(message.data) <= INLINE_BYTES and not isinstance(self._socket, ssl.SSLSocket)
            if self._socket is not None and not self._queued and inline:
                with contextlib.suppress(OSError):  # the buffer is full, or the thread will hit the same error
                    flags = socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL
                    sent = self._socket.sendmsg([header, message.data.data], (), flags)
            if sent == len(header) + len(message.data):
                message.done = True
            else:
                self._queued += 1
                self._queue.put((mailbox, header, message, sent))

    def close(self) -> None:
        """Stop the thread, even if it is blocked on the socket."""
        with self._lock:
            self._closed = True
            self._queue.put(None)
            if self._socket is not None:
                shut_down(self._socket)

    def _run(self, rank: int, dial: Dial) -> None:
        mailbox = self.mailbox
        try:
            sock, address = dial()
            try:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                _send(sock, memoryview(_HELLO.pack(address[:SECRET_BYTES], rank)))
                _prepare(sock)
                with self._lock:
                    self._socket, self.address = sock, address
                while not self._closed and (item := self._queue.get()) is not None:
                    mailbox = item[0]
                    self._write(sock, *item)
                    del item
            finally:
                with self._lock:
                    self._socket = None
                    sock.close()
        except OSError as error:
            mailbox.fail(f"to rank {self._peer}: {error}")

    def _write(self, sock: socket.socket, mailbox: Mailbox, header: bytes, message: Message, sent: int) -> None:
        _send(sock, memoryview(header)[sent:], message.data[max(0, sent - len(header)) :].data)
        with self._lock:
            self._queued -= 1
        mailbox.finish(message)


def _checksum(data: Bytes) -> int:
    if len(data) <= INLINE_BYTES:
        return xxhash.xxh3_64_intdigest(data.data)
    digest = xxhash.xxh3_64()
    digest.update(data.data)  # This releases the GIL.
    return digest.intdigest()


def _header(fields: bytes, source: int) -> bytes:
    return fields + xxhash.xxh3_64_digest(fields, seed=source)


def _prepare(sock: socket.socket) -> None:
    sock.settimeout(None)  # override any default that the script has set
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE:
        sock.setsockopt(socket.IPPROTO_TCP, option, value)


def _send(sock: socket.socket, first: memoryview, rest: memoryview = _NOTHING) -> None:
    """Send both parts completely. Raises OSError."""
    while first or rest:
        if isinstance(sock, ssl.SSLSocket):
            sent = sock.send(first or rest)
        else:
            sent = sock.sendmsg([first, rest], (), socket.MSG_NOSIGNAL)
        first, rest = first[sent:], rest[max(0, sent - len(first)) :]


def _receive(sock: socket.socket, into: Bytes) -> Bytes:
    """Fill `into`, usually with one system call that releases the GIL. Raises OSError."""
    rest, flags = into.data, 0 if isinstance(sock, ssl.SSLSocket) else socket.MSG_WAITALL
    while rest:
        count = sock.recv_into(rest, 0, flags)
        if not count:
            raise ConnectionError("connection closed")
        rest = rest[count:]
    return into
