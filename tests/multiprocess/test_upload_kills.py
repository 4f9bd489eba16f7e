"""Checkpoints in a real S3-compatible server (SeaweedFS) survive the death of a saver and of the server."""

import collections
import itertools
import os
import random
import signal
import threading
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from holdfast.ckpt.remote import retry
from holdfast.ckpt.remote.location import Location
from holdfast.ckpt.saver.service import Options, Saver
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.saver.store import store_at
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.retention import prune
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.ckpt.universal.write.object_commit import attempt_of

from support import object_store
from support.fake_manager import FakeManager, origin
from support.object_store import Seaweed, download

seaweed = object_store.seaweed
TIMES = int(os.environ.get("HOLDFAST_LONG", "0"))
PART_BYTES = 5 << 20
REQUESTS = 50
"""Kills fall on one of the first requests of a saver: those of the upload, the commit, and the start of retention."""


def weights(step: int) -> Any:
    return np.arange(PART_BYTES // 4 + 1000, dtype=np.float32) + step


def save(folder: Location, page: Path, step: int) -> bool:
    """Run a saver that retains one checkpoint, and writes `step` as its job's last."""
    fake_manager = FakeManager()
    tensors = {("0.w", "weight"): weights(step), ("0.b", "buffer"): weights(step)[:9]}
    fake_manager.fill(0, 0, step, tensors, groups=[], scalars={}, origin=origin(hosted=[0], generation=1))
    options = Options(folder=folder, every=1, keep=1, keep_best=0, world_size=1, start=-1, job="j")
    connect: Any = fake_manager.connect
    saver = Saver(connect, SaverPage(page), options, lambda _: None)
    saver.stop()
    try:
        return saver.run()
    finally:
        fake_manager.free()


def save_with_a_kill(folder: Location, page: Path, step: int, victim: int | None, rng: random.Random) -> int:
    """Save in a child process. During a random request, it kills `victim` or itself. Returns its exit code."""
    at, delay_s = rng.randrange(REQUESTS), rng.uniform(0, 0.01)
    if child := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    try:
        from holdfast.ckpt.remote.s3 import S3Store

        call, count = S3Store._call, itertools.count()
        kill = threading.Timer(delay_s, os.kill, (victim or os.getpid(), signal.SIGKILL))

        def counted(*arguments: Any, **named: Any) -> Any:
            if next(count) == at:
                kill.start()
            return call(*arguments, **named)

        S3Store._call, retry.TRIES = counted, 1
        saved = save(folder, page, step)
        if kill.ident is not None:
            kill.join()
        os._exit(0 if saved else 1)
    finally:
        os._exit(2)


def newest_intact(folder: Location) -> int:
    """Assert that every prefix with a COMMIT is complete and has the bytes of its step. Returns the newest step."""
    there = committed_steps(folder)
    assert {path.name for path in there.values()} == {p.split("/")[0] for p in folder.files() if p.endswith("/COMMIT")}
    for step, path in there.items():
        # Until retention has run, the objects of other attempts lie beside those that the manifest lists.
        assert [fault for fault in verify(path) if not (fault.kind == "unexpected" and attempt_of(fault.file))] == []
        with Reader(open_checkpoint(path)) as reader:
            assert bytes(reader.read("0.w", "weight")) == weights(step).tobytes()
    return max(there)


@pytest.mark.long
@pytest.mark.slow("waits for the server to restart")
def test_killing_a_saver_or_the_server_never_leaves_a_checkpoint_that_only_looks_complete(
    seaweed: Seaweed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in ("store", "location"):
        monkeypatch.setattr(f"holdfast.ckpt.remote.{module}.PART_BYTES", PART_BYTES)
    folder, page = seaweed.root / "run", tmp_path / "page"
    SaverPage.create(page)
    assert save(folder, page, 1)
    counts = collections.Counter[str]()
    newest, victims = 1, ["saver"] * (4 * TIMES or 2) + ["server"] * (TIMES or 1)
    for seed, victim in enumerate(victims):
        step = newest + 1  # a step that was lost is tried again, among the objects of the earlier attempts
        code = save_with_a_kill(folder, page, step, seaweed.pid if victim == "server" else None, random.Random(seed))
        assert code in (0, 1 if victim == "server" else -signal.SIGKILL), seed
        if victim == "server":
            seaweed.kill()
            seaweed.start()
        found = newest_intact(folder)
        assert found == step if code == 0 else found in (newest, step), seed
        store_at(folder).prepare()
        newest = found if found == max(committed_steps(folder)) else newest_intact(folder)
        prune(folder, [path.name for path in committed_steps(folder).values()][:-1])  # keeps the checks short
        counts[f"{victim}: {'committed' if found == step else 'finished later' if newest == step else 'lost'}"] += 1
    print(sorted(counts.items()))
    assert save(folder, page, newest + 1)
    assert newest_intact(folder) == newest + 1
    (last,) = committed_steps(folder).values()
    assert verify(download(last, tmp_path / "copy")) == []
    files = [*open_checkpoint(last).files, "MANIFEST.json", "COMMIT"]
    assert (set(folder.files()), folder.uploads()) == (
        {".holdfast-experiment.json", "latest", *(f"{last.name}/{path}" for path in files)},
        [],
    )
