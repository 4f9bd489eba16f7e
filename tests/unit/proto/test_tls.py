"""TLS from the job's token and from a site's certificates, on the control plane and on both kinds of transfer."""

import asyncio
import contextlib
import socket
import ssl
import threading

import grpc
import grpc.aio
import pytest
import torch
from cryptography.x509 import ExtendedKeyUsageOID

from holdfast.ckpt.ipc.handshake import Key, connect
from holdfast.ckpt.ipc.rpc import WIDE, Server
from holdfast.ckpt.ipc.sockets import listen
from holdfast.launcher.coordinator.__main__ import TokenCheck
from holdfast.launcher.coordinator.rpc.protocol import CoordinatorProtocol
from holdfast.launcher.coordinator.rpc.server import Control
from holdfast.launcher.coordinator_client import ControlClient
from holdfast.launcher.event_log import EventLog
from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.gen import control_pb2, control_pb2_grpc
from holdfast.proto.net.address import split
from holdfast.proto.net.tls.certificates import MEMBER, derive
from holdfast.proto.net.tls.channels import add_port, call_metadata
from holdfast.proto.net.tls.credentials import check_accepted, check_tls, credentials_of
from holdfast.runtime.trainer.comm.endpoint import SECRET_BYTES, Endpoint
from holdfast.runtime.trainer.comm.group import Group

from support.site_certificates import DAY, Authority

TOKEN, JOB, DEADLINE_S = "the-secret-of-this-job", "the-name-of-this-job", 30.0
STATE = b"the weights of the model " * 40_000


@contextlib.contextmanager
def coordinator(folder):
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()

    async def start():
        server = grpc.aio.server(interceptors=[TokenCheck(TOKEN)])
        control = Control(JOB, CoordinatorProtocol(1, None, {}), EventLog(folder / "events"), TOKEN)
        control_pb2_grpc.add_ControlServicer_to_server(control, server)
        port = add_port(server, "127.0.0.1:0", TOKEN)
        await server.start()
        return server, f"127.0.0.1:{port}"

    server, address = asyncio.run_coroutine_threadsafe(start(), loop).result(DEADLINE_S)
    try:
        yield address
    finally:
        asyncio.run_coroutine_threadsafe(server.stop(0), loop).result(DEADLINE_S)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


@contextlib.contextmanager
def recorded(address):
    """Yield the address of a proxy for one connection, and the bytes that pass it in either direction."""
    listener, proxy = listen("127.0.0.1")
    seen = bytearray()

    def copy(source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                seen.extend(data)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def serve():
        with listener.accept()[0] as client, socket.create_connection(split(address)) as server:
            replies = threading.Thread(target=copy, args=(server, client), daemon=True)
            replies.start()
            copy(client, server)
            replies.join()

    with listener:
        threading.Thread(target=serve, daemon=True).start()
        yield proxy, seen


def status(address, token=TOKEN):
    with ControlClient(address, token) as client:
        return client.status(DEADLINE_S)["job"]


def use(monkeypatch, variables):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)


def test_a_capture_of_the_control_connection_shows_neither_the_secret_nor_a_message(tmp_path):
    with coordinator(tmp_path) as address, recorded(address) as (proxy, seen):
        assert status(proxy) == JOB
    assert len(seen) > 1000
    for text in (TOKEN, JOB, "Status", "PRI * HTTP/2", *call_metadata(TOKEN)[0]):
        assert text.encode() not in seen


def test_the_coordinator_refuses_clients_without_the_secret_even_if_they_have_the_call_metadata(tmp_path):
    authority, own_chain, own_key = derive(TOKEN)  # as another process derives them
    _, other_chain, other_key = derive("guessed")

    def call(channel):
        with channel:
            stub = control_pb2_grpc.ControlStub(channel)
            return stub.Status(control_pb2.StatusRequest(), metadata=call_metadata(TOKEN), timeout=DEADLINE_S).job

    def secure(*identity):
        named = [("grpc.ssl_target_name_override", MEMBER)]
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(authority, *identity), named)

    with coordinator(tmp_path) as address:
        for channel in (grpc.insecure_channel(address), secure(), secure(other_key, other_chain)):
            with pytest.raises(grpc.RpcError) as refused:
                call(channel)
            assert refused.value.code() is grpc.StatusCode.UNAVAILABLE
        with pytest.raises(PeerLost, match="wrong job token"):
            status(address, "guessed")
        assert call(secure(own_key, own_chain)) == JOB


@pytest.mark.parametrize("name", ["127.0.0.1", "trainers.example.org"])
def test_a_site_certificate_admits_only_with_the_token_and_can_be_replaced(tmp_path, monkeypatch, name):
    use(monkeypatch, Authority(tmp_path).issue(name) | ({} if name[0].isdigit() else {"HOLDFAST_TLS_NAME": name}))
    check_tls("127.0.0.1")
    with coordinator(tmp_path) as address:
        assert status(address) == JOB
        with pytest.raises(PeerLost, match=r"^wrong job token$"):
            status(address, "another job on the same hosts")
        first = credentials_of(TOKEN)
        (tmp_path / f"{name}.key").write_text("")  # in the middle of a renewal
        assert (credentials_of(TOKEN), status(address)) == (first, JOB)
        Authority(tmp_path).issue(name)  # a client can now verify only a server that has read the files again
        assert credentials_of(TOKEN).authorities != first.authorities
        assert status(address) == JOB


def test_a_rejected_certificate_is_a_usage_error_and_an_absent_coordinator_is_not(tmp_path, monkeypatch):
    own = Authority(tmp_path / "site").issue("127.0.0.1")
    foreign = Authority(tmp_path / "other").issue("127.0.0.1")
    use(monkeypatch, own)
    served = credentials_of(TOKEN)
    monkeypatch.setattr("holdfast.proto.net.tls.channels.credentials_of", lambda token: served)
    with coordinator(tmp_path) as address:
        check_accepted(address)
        use(monkeypatch, foreign)
        with pytest.raises(ConfigError, match="this host rejects the certificate of the coordinator"):
            check_accepted(address)
        monkeypatch.setenv("HOLDFAST_TLS_CA", own["HOLDFAST_TLS_CA"])
        with pytest.raises(ConfigError, match=f"{address} rejects the certificate"):
            check_accepted(address)
    check_accepted(address)


def test_unusable_site_certificates_are_explained_before_the_job_starts(tmp_path, monkeypatch):
    site, other = Authority(tmp_path / "site"), Authority(tmp_path / "other")
    foreign = other.issue("10.0.0.9")
    cases = {
        "mismatch": site.issue("10.0.0.7"),
        "expired": site.issue("10.0.0.1", valid_for=-DAY),
        "purpose": site.issue("10.0.0.2", usage=[ExtendedKeyUsageOID.SERVER_AUTH]),
        "signed by --tls-ca": site.issue("10.0.0.3") | {"HOLDFAST_TLS_CA": foreign["HOLDFAST_TLS_CA"]},
        "KEY_VALUES_MISMATCH": site.issue("10.0.0.4") | {"HOLDFAST_TLS_KEY": foreign["HOLDFAST_TLS_KEY"]},
        "No such file": site.issue("10.0.0.5") | {"HOLDFAST_TLS_CERT": str(tmp_path / "absent")},
        "must be PEM files": site.issue("10.0.0.6") | {"HOLDFAST_TLS_CA": __file__},
    }
    for number, (reason, variables) in enumerate(cases.items()):
        use(monkeypatch, variables)
        with pytest.raises(ConfigError, match=reason):
            check_tls(f"10.0.0.{number}")


@pytest.mark.parametrize("encrypted", ["", "1"])
def test_snapshots_between_hosts_are_readable_on_the_network_only_without_encryption(monkeypatch, encrypted):
    monkeypatch.setenv("HOLDFAST_ENCRYPT_TRANSFERS", encrypted)
    listener, address = listen("127.0.0.1")
    echo = {"echo": (("peer",), lambda call: call.answer({}, call.payload))}
    server = Server(listener, Key(JOB, TOKEN).welcome, echo, limits=WIDE)
    threading.Thread(target=server.run, daemon=True).start()
    with contextlib.closing(server), recorded(address) as (proxy, seen):
        with pytest.raises(PeerLost):
            connect(address, Key(JOB, "guessed"), patience_s=DEADLINE_S)
        with contextlib.closing(connect(proxy, Key(JOB, TOKEN), patience_s=DEADLINE_S)) as channel:
            assert channel.ask({"op": "echo"}, STATE)[1] == STATE
    assert len(seen) > 2 * len(STATE)
    assert (STATE[:25] in seen, TOKEN.encode() in seen) == (not encrypted, False)


@pytest.mark.parametrize("encrypted", ["", "1"])
def test_tensors_between_ranks_are_readable_on_the_network_only_without_encryption(monkeypatch, encrypted):
    monkeypatch.setenv("HOLDFAST_ENCRYPT_TRANSFERS", encrypted)
    with contextlib.ExitStack() as stack:
        ends = [stack.enter_context(contextlib.closing(Endpoint("127.0.0.1", rank, TOKEN))) for rank in range(2)]
        ends[1].listen()
        secret, address = ends[1].address[:SECRET_BYTES], ends[1].address[SECRET_BYTES:].decode()
        proxy, seen = stack.enter_context(recorded(address))
        sender, receiver = (Group(end, 1) for end in ends)
        sender.form((0, 1), {1: secret + proxy.encode()})
        receiver.form((0, 1), {})
        with socket.create_connection(split(address), DEADLINE_S) as stranger, contextlib.suppress(ConnectionError):
            stranger.sendall(bytes(20))
            assert stranger.recv(1) in (b"", bytes([ssl._TLSContentType.ALERT]))
        for nbytes in (25, 0, len(STATE), 25):
            sent, received = (
                torch.tensor(list(STATE[:nbytes]), dtype=torch.uint8),
                torch.empty(nbytes, dtype=torch.uint8),
            )
            sender.wait(sender.isend(sent, 1, 7))
            receiver.wait(receiver.irecv(received, 0, 7))
            assert torch.equal(sent, received)
    assert (STATE[:25] in seen, secret in seen) == (not encrypted, not encrypted)
