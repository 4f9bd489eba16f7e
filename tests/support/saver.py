"""A single host's checkpoint saver in a thread, with snapshots of two ranks to save."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from holdfast.ckpt.remote.location import Place
from holdfast.ckpt.saver.exporter import Exporter
from holdfast.ckpt.saver.service import Options, Saver
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.ckpt.saver.step_selection import companions_in
from holdfast.ckpt.universal.disk import Disk

from .fake_manager import FakeManager, origin
from support.waiting import wait_for

A, B = np.arange(6, dtype=np.float32).reshape(2, 3), np.arange(4, dtype=np.float32) - 2.5


def weights(name: str, value: Any, step: int) -> dict[tuple[str, str], Any]:
    """A parameter with AdamW's states."""
    return {
        (name, "weight"): value + step,
        (name, "exp_avg"): value * 0.5,
        (name, "exp_avg_sq"): value * value,
        (name, "step"): np.array(step, dtype=np.float32),
    }


def group(*names: str, **settings: Any) -> dict[str, Any]:
    return {"lr": 0.1, "betas": (0.9, 0.95), **settings, "names": list(names)}


def fill(
    fake_manager: FakeManager, buffer: int, step: int, *, generations: tuple[int, int] = (1, 1), **where: Any
) -> None:
    """Write sealed snapshots of `step` for both ranks."""
    for slot, (name, value) in enumerate([("0.w", A), ("1.w", B)]):
        home = origin(hosted=[slot], generation=generations[slot], **where)
        fake_manager.fill(slot, buffer, step, weights(name, value, step), groups=[group(name)], scalars={}, origin=home)


@pytest.fixture
def fake_manager() -> Iterator[FakeManager]:
    made = FakeManager()
    yield made
    made.free()


@pytest.fixture
def page(tmp_path: Path, fake_manager: FakeManager) -> Iterator[SaverPage]:
    SaverPage.create(tmp_path / "page")
    made = SaverPage(tmp_path / "page")
    yield made
    fake_manager.savers.close()
    made.close()


class Run:
    """A saver in a thread, which ends before the fixtures release its memory, even if the test fails."""

    def __init__(
        self,
        fake_manager: FakeManager,
        page: SaverPage,
        folder: Place,
        disk: Disk | None = None,
        exports: Path | None = None,
        **options: Any,
    ) -> None:
        if isinstance(folder, Path):
            folder.mkdir(exist_ok=True)
        chosen = {"every": 10, "keep": 3, "keep_best": 0, "world_size": 2, "start": -1, "job": "j", **options}
        if exports is not None:
            chosen["companions"] = companions_in(exports.parent, 1)
        self.news: list[dict[str, Any]] = []
        self.page = page
        self.saver = Saver(fake_manager.connect, page, Options(folder=folder, **chosen), self.news.append, disk)  # type: ignore[arg-type, return-value]
        if exports is not None:
            self.saver.exporter = Exporter(
                Path(folder), exports, trainer=1, report=self.news.append, every=options.get("export_every", 0)
            )
            fake_manager.savers.callback(self.saver.exporter.close)
        self.saved: list[bool] = []
        self.thread = threading.Thread(target=lambda: self.saved.append(self.saver.run()))
        self.thread.start()
        fake_manager.savers.callback(self.end)

    def await_(self, ready: Any) -> None:
        wait_for(ready, 120, lambda: self.news, pause_s=0.005)

    def end(self) -> list[str]:
        """Stop the saver and return its events as "name step"."""
        self.saver.stop()
        self.thread.join(120)
        assert not self.thread.is_alive()
        return [f"{event['event']} {event['step']}" for event in self.news]
