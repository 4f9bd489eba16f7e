"""Reads the kernel's counters of this process's TCP connections, which distinguish a slow transfer from a stuck one.

The descriptors belong to other libraries, so libc is called directly: wrapping one in a Python socket can change its
blocking mode.
"""

import ctypes
import os
import socket
import struct
import zlib
from typing import Any, Final, NamedTuple

_INFO: Final = struct.Struct("=B23xI92xQQ8xI")
"""From struct tcp_info: state, unacked, bytes_acked, bytes_received and notsent_bytes."""
_ESTABLISHED: Final = 1
_IPV4_ADDRESS_BYTES: Final = 16


class Traffic(NamedTuple):
    """The bytes that a connection has carried in each direction, and whether it has more to deliver."""

    delivered: int
    received: int
    backlogged: bool


def connections() -> dict[int, Traffic]:
    """The established connections, by a number that both ends share. Empty if the kernel does not count."""
    libc = ctypes.PyDLL(None)  # No call blocks, and each release of the GIL could cost a switch interval.
    try:
        descriptors = [int(name) for name in os.listdir("/proc/self/fd")]
    except OSError:
        return {}
    found = {}
    for descriptor in descriptors:
        info = _query(libc.getsockopt, descriptor, socket.IPPROTO_TCP, socket.TCP_INFO)
        if len(info) < _INFO.size:
            continue
        state, unacknowledged, delivered, received, unsent = _INFO.unpack(info)
        if state == _ESTABLISHED:
            ends = sorted(_end(_query(call, descriptor)) for call in (libc.getsockname, libc.getpeername))
            found[zlib.crc32(b"".join(ends))] = Traffic(delivered, received, bool(unacknowledged or unsent))
    # A rank has at least its connection to the coordinator. Sandboxed kernels report zeros.
    return found if any(traffic.received for traffic in found.values()) else {}


def _query(call: Any, *arguments: int) -> bytes:
    buffer = ctypes.create_string_buffer(_INFO.size)
    size = ctypes.c_uint32(_INFO.size)
    return b"" if call(*arguments, buffer, ctypes.byref(size)) else buffer.raw[: size.value]


def _end(address: bytes) -> bytes:
    """The port and the last four bytes of the host, which an IPv4 address shares with its IPv6 mapping."""
    return address[2:8] if len(address) == _IPV4_ADDRESS_BYTES else address[2:4] + address[20:24]
