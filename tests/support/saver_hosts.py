"""The checkpoint savers of several hosts, each in a thread, writing to one folder."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from holdfast.ckpt.remote.location import Place
from holdfast.ckpt.saver.multihost import MultiHostSaver
from holdfast.ckpt.saver.service import Options
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.ckpt.universal.disk import Disk
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.tools.verify import verify

from .fake_manager import FakeManager, origin
from support.waiting import wait_for

RUN = "0123456789abcdef"
SHAPE = (64, 3)


def values(name: str, step: int) -> Any:
    return np.arange(np.prod(SHAPE), dtype=np.float32).reshape(SHAPE) + step + 1000 * int(name.partition(".")[0])


def states(name: str, step: int) -> dict[tuple[str, str], Any]:
    value = values(name, step)
    moments = {(name, "exp_avg"): value * 0.5, (name, "exp_avg_sq"): value * value}
    return {(name, "weight"): value, **moments, (name, "step"): np.array(step, dtype=np.float32)}


class HostOf:
    """One host with its snapshots, its shared page, and a saver in a thread. `disk` injects faults."""

    def __init__(self, root: Path, folder: Place, name: str, world: int, disk: Disk | None = None, **more: Any) -> None:
        self.fake_manager, self.news = FakeManager(), list[dict[str, Any]]()
        root.mkdir(parents=True, exist_ok=True)
        SaverPage.create(root / name)
        self.page = SaverPage(root / name)
        more.setdefault("every", 10)
        options = Options(folder=folder, world_size=world, keep=3, keep_best=0, start=-1, job="j", **more)
        connect: Any = self.fake_manager.connect
        self.saver = MultiHostSaver(connect, self.page, options, self.news.append, disk, run=RUN, host=name)
        self.thread = threading.Thread(target=self.saver.run)
        self.thread.start()

    def fill(self, slot: int, buffer: int, step: int, *names: str, generation: int = 1, **meta: Any) -> None:
        """Store a snapshot of `step` for the rank in `slot`, which hosts the parameters `names`."""
        tensors = {key: value for name in names for key, value in states(name, step).items()}
        settings = {"lr": 0.1, "names": list(names)}
        where = origin(hosted=[slot], generation=generation, **meta)
        self.fake_manager.fill(slot, buffer, step, tensors, groups=[settings], scalars={}, origin=where)

    def end(self) -> list[str]:
        self.saver.stop()
        return self.ended()

    def ended(self) -> list[str]:
        self.thread.join(120)
        assert not self.thread.is_alive()
        return [f"{event['event']} {event['step']}" for event in self.news]


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    """The folder that all hosts share."""
    (tmp_path / "runs").mkdir()
    return tmp_path / "runs"


@pytest.fixture
def team(tmp_path: Path, runs: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A factory of hosts, one per disk, that poll more often than real ones and wait longer for a slow host."""
    waits = [f"holdfast.ckpt.saver.multihost.{name}" for name in ("GATHER_S", "FOLLOW_S", "AGAIN_S")]
    for name in waits:
        monkeypatch.setattr(name, 60.0)
    monkeypatch.setattr("holdfast.ckpt.saver.attempt.POLL_S", 0.02)
    monkeypatch.setattr("holdfast.ckpt.saver.multihost.LOOK_S", 0.05)
    made: list[HostOf] = []

    def make(*disks: Disk | None, world: int = 0, folder: Place = runs, **more: Any) -> list[HostOf]:
        for number, disk in enumerate(disks):
            made.append(HostOf(tmp_path / "pages", folder, f"host{number}", world or len(disks), disk, **more))
        return made

    yield make
    for name in waits:
        monkeypatch.setattr(name, 0.3)
    for host in made:
        host.saver.stop()
    for host in made:
        host.thread.join(120)
        host.page.close()
        host.fake_manager.free()


def keep(hosts: list[HostOf], buffer: int, step: int) -> None:
    """Give every rank a snapshot of `step`, and reserve it for the saver as rank 0 does."""
    for slot, host in enumerate(hosts):
        host.fill(slot, buffer, step, f"{slot}.w")
    hosts[0].page.reserved = step


def await_(ready: Any, what: Any = "") -> None:
    wait_for(ready, 120, what, pause_s=0.005)


def check(path: Place, step: int, names: list[str]) -> None:
    """Assert that the checkpoint is intact and has the bytes of `step`."""
    assert verify(path) == []
    found = open_checkpoint(path)
    assert found.steps == dict.fromkeys(names, step)
    with Reader(found) as reader:
        for name in names:
            for (_, state), value in states(name, step).items():
                if state != "step":
                    assert bytes(reader.read(name, state)) == value.tobytes(), (name, state)
