"""Delays, drops and rate-limits the frames of an emulated host's link where the kernel has no netem (see hosts.py).

    python relay.py DEVICE DEVICE DELAY_MS LOSS_PCT RATE_MBIT SEED

It imports only the standard library, because a test waits for it to start while a job is running.
"""

import contextlib
import errno
import heapq
import random
import select
import socket
import sys
import time
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Shape:
    """A link's properties, in each direction."""

    delay_ms: float = 0.0
    loss_pct: float = 0.0
    rate_mbit: float = 0.0

    def netem(self) -> list[str]:
        """Return the arguments for tc. The limit counts packets and must cover all packets in flight."""
        rate = ["rate", f"{self.rate_mbit}mbit"] if self.rate_mbit else []
        return ["netem", "limit", "20000", "delay", f"{self.delay_ms}ms", "loss", f"{self.loss_pct}%", *rate]


def packet_socket(device: str) -> socket.socket:
    """Open a raw packet socket on a device. Python has no names for these constants of linux/if_packet.h."""
    end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    end.setsockopt(263, 15, 1)  # SOL_PACKET, PACKET_VNET_HDR
    end.setsockopt(263, 23, 1)  # PACKET_IGNORE_OUTGOING, or sent frames would be received again
    end.setsockopt(socket.SOL_SOCKET, 33, 1 << 26)  # SO_RCVBUFFORCE
    end.setblocking(False)
    end.bind((device, 3))  # ETH_P_ALL
    return end


def relay(devices: tuple[str, str], shape: Shape, seed: int) -> None:
    """Forward frames between two devices with delay and loss, until killed.

    Frames keep their 10-byte virtio header, because one may carry 64 KB of a connection without a computed checksum.
    Loss and delay apply per frame.
    """
    ends = [packet_socket(device) for device in devices]
    chance, late, count = random.Random(seed), list[tuple[float, int, int, bytes]](), 0
    free_at = [0.0, 0.0]  # when each direction will have drained its queue
    watched = select.poll()
    for end in ends:
        watched.register(end, select.POLLIN)
    print("ready", flush=True)
    while True:
        pause_ms = 1000 * max(0.0, late[0][0] - time.monotonic()) if late else None
        ready = {descriptor for descriptor, _ in watched.poll(pause_ms)}
        now = time.monotonic()
        for end in [end for end in ends if end.fileno() in ready]:
            with contextlib.suppress(BlockingIOError):
                frame = end.recv(1 << 18)
                way = ends.index(end)
                sending_s = 8e-6 * len(frame) / shape.rate_mbit if shape.rate_mbit else 0.0
                if chance.random() < shape.loss_pct / 100.0 or free_at[way] > now + 1.0:
                    continue  # random loss, or the queue is longer than a switch would buffer
                free_at[way] = max(now, free_at[way]) + sending_s
                count += 1
                heapq.heappush(late, (free_at[way] + shape.delay_ms / 1000.0, count, 1 - way, frame))
        while late and late[0][0] <= time.monotonic():
            _, _, way, frame = heapq.heappop(late)
            try:
                ends[way].send(frame)
            except OSError as error:
                if error.errno not in (errno.ENOBUFS, errno.ENETDOWN, errno.EAGAIN, errno.ENXIO):
                    raise


if __name__ == "__main__":
    relay((sys.argv[1], sys.argv[2]), Shape(*map(float, sys.argv[3:6])), int(sys.argv[6]))
