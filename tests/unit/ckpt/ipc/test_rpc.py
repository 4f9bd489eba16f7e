"""The framed RPC: frames, authentication with the job key, typed errors, and deadlines for slow peers."""

import contextlib
import os
import random
import secrets
import socket
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from holdfast.ckpt.ipc.handshake import Key, connect
from holdfast.ckpt.ipc.rpc import WIDE, Call, Channel, Client, FrameLimits, LocalAuthenticator, Server
from holdfast.proto.errors import ConfigError, HoldfastError, PeerLost, ProtocolViolation, SnapshotCorrupt

SMALL = FrameLimits(1000, 100)
DEADLINE_S = 60.0


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.socket() as sock:
        sock.bind(("127.0.0.1", 0))
        sock.listen(8)
        yield sock


def serve(listener: socket.socket, key: Key, then: Callable[[Channel], None]) -> tuple[threading.Thread, list[object]]:
    """Authenticate one caller as a server does, then run the given function on its channel."""
    ended: list[object] = []

    def run() -> None:
        sock, _ = listener.accept()
        channel = Channel(sock, DEADLINE_S)
        try:
            key.welcome(channel)
            then(channel)
            ended.append("done")
        except (OSError, EOFError, HoldfastError) as error:
            ended.append(error)
        finally:
            channel.close()

    thread = threading.Thread(target=run)
    thread.start()
    return thread, ended


def address(listener: socket.socket) -> str:
    return f"127.0.0.1:{listener.getsockname()[1]}"


def test_frames_go_both_ways_with_payloads_of_any_size(listener: socket.socket) -> None:
    def echo(channel: Channel) -> None:
        for _ in range(4):
            header, nbytes = channel.receive()
            channel.send(header, channel.payload(nbytes))

    key = Key("job", "token")
    thread, ended = serve(listener, key, echo)
    channel = connect(address(listener), key, patience_s=DEADLINE_S)
    for nbytes in (0, 1, 70_000, 5_000_000):
        data = random.Random(nbytes).randbytes(nbytes)
        assert channel.ask({"n": nbytes}, data) == ({"n": nbytes}, data)
    assert channel.owed == 0
    channel.close()
    thread.join()
    assert ended == ["done"]


@pytest.mark.parametrize(("job", "token"), [("job", "other"), ("other", "token")])
def test_each_side_refuses_the_other_without_the_key(listener: socket.socket, job: str, token: str) -> None:
    thread, ended = serve(listener, Key(job, token), lambda channel: None)
    with pytest.raises(PeerLost, match="does not have the job key"):
        connect(address(listener), Key("job", "token"), patience_s=DEADLINE_S)
    thread.join()
    assert isinstance(ended[0], EOFError | OSError)


def test_a_server_without_the_key_cannot_borrow_the_proof_of_its_client(listener: socket.socket) -> None:
    """The server echoes the client's nonce as its own, to obtain a proof that it could reuse."""
    key = Key("job", "token")
    mine, theirs = bytes(range(32)), bytes(range(32, 64))
    assert key.proof(b"client", theirs, mine) != key.proof(b"server", mine, theirs)
    assert key.proof(b"client", mine, mine) != key.proof(b"server", mine, mine)
    assert key.proof(b"client", theirs, mine) != Key("job2", "token").proof(b"client", theirs, mine)


def test_a_peer_that_trickles_bytes_misses_the_frame_deadline(listener: socket.socket) -> None:
    def receive(channel: Channel) -> None:
        channel.patience_s = 0.5
        channel.receive()

    key = Key("job", "token")
    thread, ended = serve(listener, key, receive)
    channel = connect(address(listener), key, patience_s=DEADLINE_S)
    frame = channel.packed({"long": "x" * 10_000})
    for byte in frame[:600]:  # for half a minute, with pauses that a deadline for each byte would allow
        with contextlib.suppress(OSError):
            channel.sock.send(bytes([byte]))
        thread.join(0.05)
    assert not thread.is_alive()
    assert isinstance(ended[0], TimeoutError)
    channel.close()


# ---- a server and its clients on one host -------------------------------------------------------------------


class Service:
    """A server in this process, with real clients."""

    def __init__(self) -> None:
        self.name = f"holdfast-test-{secrets.token_hex(8)}"
        self.blocked = threading.Event()
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(f"\0{self.name}")
        self._listener.listen(8)
        everybody = ("rank", "agent")
        operations = {
            "echo": (everybody, lambda call: {"n": call.integer("n", 10), "nbytes": len(call.payload)}),
            "fail": (everybody, self._fail),
            "pipe": (everybody, lambda call: call.answer({}, fd=call.channel.take_fd())),
            "block": (everybody, lambda call: {"ended": self.blocked.wait(DEADLINE_S)}),
            "end": (("agent",), lambda call: {}),
        }
        doorman = LocalAuthenticator("test service", "job", "token", everybody)
        self.server = Server(self._listener, doorman, operations, limits=SMALL)
        threading.Thread(target=self.server.run, daemon=True).start()

    def _fail(self, call: Call) -> dict[str, Any]:
        raise SnapshotCorrupt("not what was sealed", slot=3, found=b"\0")

    def client(self, **changed: Any) -> Client:
        hello = {"job": "job", "token": "token", "role": "rank", **changed}
        return Client(self.name, "test service", limits=SMALL, timeout_s=DEADLINE_S, hello_s=DEADLINE_S, **hello)


@pytest.fixture
def service() -> Iterator[Service]:
    made = Service()
    yield made
    made.blocked.set()
    made.server.close()


def test_an_operation_answers_with_values_an_error_with_its_type_and_fields(service: Service) -> None:
    with service.client() as client:
        assert client._call("echo", payload=b"x" * 100, n=7) == {"n": 7, "nbytes": 100}
        with pytest.raises(SnapshotCorrupt) as caught:
            client._call("fail")
        assert caught.value.fields == {"slot": 3, "found": "b'\\x00'"}
        assert client._call("echo", n=8)["n"] == 8, "an error is an answer"


def test_a_slow_request_delays_only_its_own_caller(service: Service) -> None:
    with service.client() as patient, service.client() as quick:
        waiting = threading.Thread(target=lambda: patient._call("block"))
        waiting.start()
        for number in range(10):
            quick._call("echo", n=number)
        assert waiting.is_alive()
        service.blocked.set()
        waiting.join(DEADLINE_S)


def test_a_descriptor_travels_with_its_request_and_with_its_answer(service: Service) -> None:
    with service.client() as client, open(os.devnull, "rb") as file:
        found = client._call("pipe", fd=file.fileno(), want_fd=True)["fd"]
        assert os.path.sameopenfile(found, file.fileno())
        os.close(found)
        with pytest.raises(PeerLost):
            client._call("pipe", want_fd=True)


@pytest.mark.parametrize(
    "request_",
    [{"op": "nonsense"}, {"op": "end"}, {"op": "echo", "n": 11}, {"op": "echo", "n": True}, {"op": "echo"}],
    ids=repr,
)
def test_a_forbidden_request_closes_only_its_own_connection(service: Service, request_: dict[str, Any]) -> None:
    with service.client() as bystander:
        with service.client() as client, pytest.raises(PeerLost, match="lost the test service"):
            client._call(**request_)
        assert service.server.refused == 1
        assert bystander._call("echo", n=1)["n"] == 1
        assert [caller["role"] for caller in service.server.callers()] == ["rank"]


def test_a_message_that_is_too_long_is_refused_before_a_byte_of_it_is_sent(service: Service) -> None:
    with service.client() as client:
        with pytest.raises(ProtocolViolation, match="too long"):
            client._call("echo", n=1, more="x" * 1000)
        assert client._call("echo", n=1)["n"] == 1


@pytest.mark.parametrize("changed", [{"token": "no"}, {"token": "\ud800"}, {"job": "no"}, {"role": "king"}], ids=repr)
def test_an_unauthenticated_caller_gets_the_reason_and_is_not_served(service: Service, changed: dict[str, str]) -> None:
    with pytest.raises(ConfigError):
        service.client(**changed)


def test_a_server_that_was_closed_before_it_ran_listens_no_longer(listener: socket.socket) -> None:
    server = Server(listener, Key("job", "token").welcome, {}, limits=WIDE)
    server.close()
    server.run()
    assert listener.fileno() == -1


def test_peers_are_served_over_tcp_once_they_have_shown_the_key(listener: socket.socket) -> None:
    key = Key("job", "token")
    operations = {"add": (("peer",), lambda call: {"sum": call.integer("a") + call.integer("b")})}
    server = Server(listener, key.welcome, operations, limits=WIDE)
    threading.Thread(target=server.run, daemon=True).start()
    channel = connect(address(listener), key, patience_s=DEADLINE_S)
    for number in range(5):
        channel.request({"op": "add", "a": number, "b": 1})
    assert [channel.answer()[0]["sum"] for _ in range(5)] == [1, 2, 3, 4, 5]
    channel.close()
    server.close()
