"""A call ends however its server goes away, which gRPC's own retries would prevent."""

import contextlib
import re
import socket
import struct
import threading
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final

import grpc
import pytest

from holdfast.launcher.agent.control.client import CoordinatorSession, Hooks
from holdfast.launcher.messages import Host
from holdfast.proto.gen import control_pb2_grpc
from holdfast.proto.net.tls.channels import open_channel, replies
from holdfast.proto.net.tls.credentials import _context, credentials_of

ROOT: Final = Path(__file__).resolve().parents[4]
DEADLINE_S: Final = 20.0
PREFACE_BYTES, HEAD_BYTES = 24, 9
HEADERS, RESET, SETTINGS, GOAWAY = 1, 3, 4, 7  # RFC 9113, 6


def frame(kind: int, stream: int = 0, body: bytes = b"") -> bytes:
    return struct.pack(">I", len(body))[1:] + bytes([kind, 0]) + struct.pack(">I", stream) + body


LAST_WORDS: Final[dict[str, Callable[[int], bytes]]] = {
    "goes away": lambda stream: frame(GOAWAY, body=struct.pack(">II", 0, 0)),
    "cancels all calls": lambda stream: frame(GOAWAY, body=struct.pack(">II", 0, 2)),
    "refuses the stream": lambda stream: frame(RESET, stream, struct.pack(">I", 7)),
    "says nothing": lambda stream: b"",
}


class Leaving:
    """An HTTP/2 server that reads a call's headers, sends its final frames, and stops listening for good."""

    def __init__(self, last_words: Callable[[int], bytes]) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.called = threading.Event()
        self._thread = threading.Thread(target=self._serve, args=(last_words,), daemon=True)
        self._thread.start()

    def _serve(self, last_words: Callable[[int], bytes]) -> None:
        context = _context.__wrapped__(credentials_of("t"), True)
        context.set_alpn_protocols(["h2"])
        with context.wrap_socket(self._listener.accept()[0], server_side=True) as connection:
            self._listener.close()
            stream = connection.makefile("rb")
            connection.sendall(frame(SETTINGS))
            stream.read(PREFACE_BYTES)
            while True:
                head = stream.read(HEAD_BYTES)
                stream.read(int.from_bytes(head[:3], "big"))
                if head[3] == HEADERS:
                    break
            self.called.set()
            with contextlib.suppress(OSError):  # the client may have left since `called` was set
                connection.sendall(last_words(int.from_bytes(head[5:], "big")))
            stream.close()


@pytest.mark.parametrize("how", LAST_WORDS)
def test_a_call_ends_when_its_server_goes(how: str, monkeypatch) -> None:
    monkeypatch.setattr("holdfast.proto.net.tls.channels.WAKE_S", None)  # Only a notification wakes the reader.
    server = Leaving(LAST_WORDS[how])
    outbox: SimpleQueue[Any] = SimpleQueue()
    channel = open_channel(server.address, "t")
    call = control_pb2_grpc.ControlStub(channel).AgentSession(iter(outbox.get, None))
    ended: SimpleQueue[Any] = SimpleQueue()

    def read() -> None:
        try:
            ended.put(list(replies(call)))
        except grpc.RpcError as error:
            ended.put(error.code())

    threading.Thread(target=read, daemon=True).start()
    assert ended.get(timeout=DEADLINE_S) is grpc.StatusCode.UNAVAILABLE
    outbox.put(None)
    channel.close()


@pytest.mark.parametrize("how", LAST_WORDS)
def test_an_agent_whose_coordinator_goes_as_it_calls_reaches_the_next_one(how: str) -> None:
    first, second = Leaving(LAST_WORDS[how]), Leaving(LAST_WORDS["says nothing"])
    session = CoordinatorSession(me=Host(0, "a"), token="t", world_size=1, hooks=Hooks(on_order=lambda order: None))
    session.start(first.address)
    try:
        assert first.called.wait(DEADLINE_S)
        session.moved(second.address)
        assert second.called.wait(DEADLINE_S)
    finally:
        session.close()


def test_only_one_module_opens_channels_and_ports_so_all_have_these_options_and_tls() -> None:
    found = {
        str(path.relative_to(ROOT))
        for folder in ("launcher", "runtime", "ckpt", "proto")
        for path in (ROOT / folder).rglob("*.py")
        if "gen" not in path.parts and re.search(r"secure_(channel|port)\(", path.read_text())
    }
    assert found == {"proto/net/tls/channels.py"}
