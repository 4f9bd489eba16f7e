"""Arenas are allocated by a thread that runs on their GPU's NUMA node."""

import os
from pathlib import Path

import pytest

from holdfast.ckpt.memory import memfd


@pytest.mark.parametrize(("node", "confined"), [(1, True), (2, False), (3, False), (None, False)])
def test_pages_are_allocated_on_the_cpus_of_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, node: int | None, confined: bool
) -> None:
    allowed, seen = os.sched_getaffinity(0), []
    for number, cpus in ((1, f"{max(allowed)},9000-9003\n"), (2, "\n")):
        (folder := tmp_path / f"sys/devices/system/node/node{number}").mkdir(parents=True)
        (folder / "cpulist").write_text(cpus)
    room = memfd.room("/")
    monkeypatch.setattr(memfd, "room", lambda root: room)
    monkeypatch.setattr(os, "posix_fallocate", lambda *_: seen.append(os.sched_getaffinity(0)))
    os.close(memfd.create(4096, root=str(tmp_path), node=node))
    assert seen == [{max(allowed)} if confined else allowed]
    assert os.sched_getaffinity(0) == allowed
