"""The parity cluster of `holdfast.benchmarks.testing`, with services forked from a warm process to start quickly."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

from holdfast.benchmarks.testing.parity_cluster import (
    DEADLINE_S,
    JOB,
    TOKEN,
    ParityCluster,
    ParityHost,
    content,
    entries_of,
    image_bytes,
    wait_for,
)

from support import warm

__all__ = [
    "DEADLINE_S",
    "JOB",
    "TOKEN",
    "Cluster",
    "Host",
    "cluster",
    "content",
    "entries_of",
    "image_bytes",
    "wait_for",
]


class Host(ParityHost):
    popen = warm.Popen


class Cluster(ParityCluster):
    host_class = Host

    def content(self, slot: int, step: int) -> list[bytes]:
        """Use this module's `content`, which a test may replace."""
        return content(self.seed, slot, step, self.sizes[slot])


@contextlib.contextmanager
def cluster(sizes: Mapping[int, int], hosts: int, **options: Any) -> Iterator[Cluster]:
    """Start a cluster, and kill it when the block ends."""
    with contextlib.closing(Cluster(sizes, hosts, **options)) as made:
        made.start()
        yield made
