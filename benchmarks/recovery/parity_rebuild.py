"""Measure how fast a lost host's snapshot is rebuilt on an empty host, relative to loopback TCP and decoding.

Each host has a snapshot manager and a parity service, all on this machine. One step is protected, then the first host
is killed. In each round an empty replacement starts and rebuilds the lost slot: it receives the data from k other hosts
over TCP, checksums it, decodes it, checksums the result and seals it. Rates count received bytes, which is k for each
rebuilt byte.

With --memory warm the replacement allocates its memory beforehand, as a rank does at startup. With cold it allocates
during the rebuild, which is far more expensive on a virtual machine.

A round's ratio divides the rebuild rate by the lower of two rates, both in warm memory: decoding alone, and the mean of
two plain loopback transfers of the same size, before and after the rebuild. Goal: at least 0.6.
"""

from __future__ import annotations

import argparse
import os
import socket
import statistics
import subprocess
import sys
import time
import timeit
from collections.abc import Iterator
from typing import Any

from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.testing.parity_cluster import ParityCluster, ParityHost, image_bytes
from holdfast.benchmarks.testing.report import spread
from holdfast.benchmarks.throughput.erasure import make_stripe, ours
from holdfast.ckpt.parity import erasure
from holdfast.ckpt.parity.placement.place import place
from holdfast.ckpt.parity.placement.redundancy import HostInfo, Placement, Redundancy, SlotInfo

BLOCK = 1 << 20
GOAL = 0.6
SENDER = """
import socket, sys
port, nbytes, size, block = map(int, sys.argv[1:])
source = memoryview(bytearray(b"x") * size)
with socket.create_connection(("127.0.0.1", port)) as out:
    out.recv(1)
    for start in range(0, nbytes, block):
        out.sendall(source[start % size : start % size + block])
"""


def warm(nbytes: int) -> memoryview:
    """Allocate memory and touch all of its pages."""
    return memoryview(bytearray(b"\1" * nbytes))


def loopback(nbytes: int, target: memoryview) -> float:
    """Measure the bytes per second of one loopback connection from another process."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        numbers = server.getsockname()[1], nbytes, len(target), BLOCK
        command = [sys.executable, "-c", SENDER, *map(str, numbers)]
        sender = subprocess.Popen(command)
        connection, _ = server.accept()
        with connection:
            started = time.perf_counter()
            connection.send(b"x")
            done = 0
            while done < nbytes:
                at = done % len(target)
                done += connection.recv_into(target[at : at + BLOCK], min(BLOCK, nbytes - done, len(target) - at))
            seconds = time.perf_counter() - started
        sender.wait()
    return nbytes / seconds


class Group:
    """k+m hosts with one protected step, and a replacement host that starts empty for each rebuild."""

    def __init__(self, k: int, m: int, nbytes: int) -> None:
        self.nbytes = nbytes
        # Only slot 0 is rebuilt. The other slots fill the stripes, each of which has k data shards on k+m hosts.
        self.made = ParityCluster({slot: nbytes for slot in range(k + m)}, k + m + 1)
        self.spare = self.made.hosts[-1]
        self._number = 1

    def protect(self, k: int, m: int) -> None:
        """Write one step, wait for its parity, and kill the first host."""
        made, hosts = self.made, range(k + m)
        made.start(hosts)
        made.tell(self._place(k, m, hosts))
        made.write(1)
        made.wait_protected(1, 180.0)
        made.hosts[0].kill()

    def _place(self, k: int, m: int, hosts: range) -> Placement:
        sizes = self.made.sizes
        slots = [SlotInfo(slot, slot, image_bytes(slot, nbytes)) for slot, nbytes in sizes.items()]
        return place(slots, [HostInfo(host, f"host-{host}") for host in hosts], Redundancy(k, m), 1)

    def rebuild(self, *, taken: bool, check: bool) -> tuple[float, tuple[str, ...]]:
        """Rebuild the lost slot. Returns the duration in seconds and the shards that were used."""
        spare = self.spare
        spare.start()
        try:
            self._announce(spare)
            assert spare.writer is not None
            if taken:
                for buffer in (0, 1):
                    spare.writer.arena(0, buffer, self.nbytes + BLOCK).close()
            with spare.client(timeout_s=60.0) as client:
                rebuilt = client.rebuild(0, 1, deadline_s=120.0)
            assert rebuilt.source == "parity", rebuilt
            if check:
                self.made.check(spare, 0, rebuilt.index, 1)
        finally:
            spare.kill()
        return rebuilt.seconds, rebuilt.shards

    def _announce(self, spare: ParityHost) -> None:
        """Send the topology with the replacement to all running hosts, as after a real failure."""
        addresses = {host.number: host.address for host in self.made.hosts if host.alive}
        self._number += 1
        for host in self.made.hosts:
            if host.alive:
                with host.client() as client:
                    placement = None if host is spare else self.made.placement
                    client.topology(self._number + 1, host.number, addresses, placement)


def run_code(k: int, m: int, arguments: argparse.Namespace) -> list[dict[str, Any]]:
    """Run all rounds for one code."""
    nbytes = arguments.mib * BLOCK
    received = k * nbytes
    target = warm(nbytes)
    stripe = make_stripe(erasure.Code(k, m), received // 10**6, BLOCK)
    decode_one = ours(stripe)["isa-l", "decode_one"]
    kinds = ["warm", "cold"] if arguments.memory == "both" else [arguments.memory]
    rates: dict[str, dict[str, list[float]]] = {kind: {"rebuild": [], "loopback": [], "decode": []} for kind in kinds}
    group = Group(k, m, nbytes)
    try:
        group.protect(k, m)
        loopback(received, target)
        for number in range(arguments.rounds):
            for kind in kinds:
                before = loopback(received, target)
                decode = stripe.data_bytes / timeit.timeit(decode_one, number=1) if k > 1 else float("inf")
                seconds, shards = group.rebuild(taken=kind == "warm", check=number == 0)
                assert len(shards) >= k and not any(f"host {group.spare.number} " in one for one in shards), shards
                rates[kind]["loopback"].append((before + loopback(received, target)) / 2)
                rates[kind]["decode"].append(decode)
                rates[kind]["rebuild"].append(received / seconds)
    finally:
        group.made.close()
    return [as_line(f"{k}+{m}", kind, arguments, found) for kind, found in rates.items()]


def as_line(code: str, kind: str, arguments: argparse.Namespace, rates: dict[str, list[float]]) -> dict[str, Any]:
    """Summarize the rounds as a result line."""
    least = [min(pair) for pair in zip(rates["loopback"], rates["decode"], strict=True)]
    ratios = [ours / bound for ours, bound in zip(rates["rebuild"], least, strict=True)]
    finite = {name: [rate / 1e9 for rate in found if rate != float("inf")] for name, found in rates.items()}
    return {
        "benchmark": "rebuild_host",
        "code": code,
        "memory": kind,
        "mib": arguments.mib,
        "rounds": arguments.rounds,
        "received_gb_per_s": {name: spread(found) if found else None for name, found in finite.items()},
        "ms": round(statistics.median(int(code[0]) * arguments.mib * BLOCK / r for r in rates["rebuild"]) * 1e3, 1),
        "ratio": spread(ratios),
        "goal": GOAL,
        "load": round(os.getloadavg()[0], 2),
    }


@row(
    option("--mib", type=int, default=192, help="size of the lost slot (192)"),
    option("--rounds", type=int, default=7),
    option("--codes", default="1+1,2+1,4+2,6+2"),
    option("--memory", choices=("warm", "cold", "both"), default="warm", help="the replacement's memory (warm)"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    for text in arguments.codes.split(","):
        k, m = map(int, text.split("+"))
        yield from run_code(k, m, arguments)


if __name__ == "__main__":
    exec_row("parity_rebuild")
