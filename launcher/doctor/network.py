"""Measures one TCP connection from each host to the next, on the interface that parity uses."""

import contextlib
import os
import socket
import threading
import time
from typing import Final

from holdfast.ckpt.ipc.sockets import listen
from holdfast.proto import env
from holdfast.proto.net.address import split

from ..agent.host_daemons import parity_address
from .machine import is_busy
from .peers import Peers
from .verdicts import Result

BLOCK_BYTES: Final = 32 << 20
MEASURE_S: Final = 1.0
SILENT_S: Final = 60.0


def measure(peers: Peers) -> list[Result]:
    """Return each host's rate to the next."""
    listener, address = listen(parity_address(os.environ[env.ADDRESS]))
    with listener:
        hosts = peers.gather(lambda: {"address": address, "busy": is_busy()})
        threading.Thread(target=_receive, args=(listener,), daemon=True).start()
        busy = hosts[peers.index]["busy"] or hosts[peers.next]["busy"]
        return peers.gather(lambda: {**_send(hosts[peers.next]), "busy": busy})


def _receive(listener: socket.socket) -> None:
    block = bytearray(BLOCK_BYTES)
    listener.settimeout(SILENT_S)
    with contextlib.suppress(OSError), listener.accept()[0] as line, line.makefile("rb") as stream:  # _send reports it
        line.settimeout(SILENT_S)
        while stream.readinto(block):
            line.sendall(b"\0")


def _send(target: Result) -> Result:
    """The rate of the fastest block, which other traffic has disturbed least."""
    block = bytes(BLOCK_BYTES)
    seconds: list[float] = []
    try:
        with socket.create_connection(split(target["address"]), SILENT_S) as line:
            while sum(seconds) < MEASURE_S:
                started = time.perf_counter()
                line.sendall(block)
                if not line.recv(1):
                    raise ConnectionError("the connection was closed")
                seconds.append(time.perf_counter() - started)
    except OSError as error:
        return {"error": f"cannot send to {target['host']} at {target['address']}: {error}"}
    return {"gb_per_s": BLOCK_BYTES / min(seconds) / 1e9, "path": f"to {target['host']}"}
