"""Parsing and formatting HOST:PORT, and listening on such addresses."""

import socket

import pytest

from holdfast.ckpt.ipc.sockets import listen
from holdfast.launcher.agent.rendezvous.bootstrap import is_ours, own_address
from holdfast.proto.errors import ConfigError
from holdfast.proto.net.address import join, split


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [("127.0.0.1:0", "127.0.0.1", 0), ("host0:29400", "host0", 29400), ("[::1]:65535", "::1", 65535)],
)
def test_an_address_is_read_and_written(text: str, host: str, port: int) -> None:
    assert split(text) == (host, port)
    assert join(host, port) == text


@pytest.mark.parametrize("text", ["", "host", ":1", "host:", "host:x", "host:65536", "host:-1", "[::1]", "[]:1", "a:²"])
def test_an_invalid_address_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="not HOST:PORT"):
        split(text)


def test_the_port_is_optional_if_there_is_a_default() -> None:
    assert [split(text, 29400) for text in ("host0", "[::1]", "[::1]:5", "host0:5")] == [
        ("host0", 29400),
        ("::1", 29400),
        ("::1", 5),
        ("host0", 5),
    ]


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "[::1]", "localhost"])
def test_both_families_can_be_listened_on_and_reached(host: str) -> None:
    if ":" in host and not is_ours("[::1]"):
        pytest.skip("this machine has no IPv6")
    listener, address = listen(host)
    with listener, socket.create_connection(split(address), 5.0):
        assert is_ours(address)
        assert own_address("", address) in ("127.0.0.1", "::1")


def test_a_given_address_may_be_in_brackets() -> None:
    assert own_address("[fe80::1]", "") == "fe80::1"


def test_an_invalid_endpoint_is_reported() -> None:
    with pytest.raises(ConfigError, match="cannot determine which address reaches host:x"):
        own_address("", "host:x")
