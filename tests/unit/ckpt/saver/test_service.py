"""The checkpoint saver: choosing a step, copying it, combining the ranks' shares, and handling failures."""

import errno
import fcntl
import os
import shutil
import threading
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from holdfast.ckpt.memory.client import BufferInfo
from holdfast.ckpt.saver.compose import compose
from holdfast.ckpt.saver.local_share import take
from holdfast.ckpt.saver.service import metric_of
from holdfast.ckpt.saver.share_description import Description, describe
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.ckpt.saver.step_selection import committed_steps, name_of, next_due, pick, pick_last
from holdfast.ckpt.universal.disk import Disk
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.proto.errors import ConfigError, SnapshotCorrupt, SnapshotIncomplete

from support.fake_manager import FakeManager, origin
from support.saver import A, B, Run, fill, group, weights

# ---- decisions ----------------------------------------------------------------------------------------------


def test_the_next_due_step_is_the_next_multiple() -> None:
    assert [next_due(last, 10) for last in (-1, 0, 9, 10, 11, 37)] == [10, 10, 10, 20, 20, 40]


def info(slot: int, step: int, state: str = "SEALED") -> BufferInfo:
    return BufferInfo(slot, 0, step, state, 4096)


def test_the_first_due_step_that_is_complete_on_every_rank_is_saved() -> None:
    buffers = [info(0, 10), info(0, 11), info(1, 11), info(1, 10, "FILLING"), info(7, 10)]
    assert pick(buffers, range(2), 10) == 11
    assert pick([*buffers, info(1, 10, "COPIED")], range(2), 10) == 10
    assert pick(buffers, range(2), 12) is None
    assert pick(buffers, range(3), 10) is None, "a rank without any"
    assert pick([info(0, 10, "CORRUPT"), info(1, 10)], range(2), 10) is None


def test_the_last_checkpoint_is_the_newest_complete_step_unless_already_saved() -> None:
    buffers = [info(0, 11), info(0, 12), info(1, 11), info(1, 10)]
    assert pick_last(buffers, range(2), 10) == 11
    assert pick_last(buffers, range(2), 11) is None
    assert pick_last([info(0, 0), info(1, 0)], range(2), -1) is None, "nothing was trained"


def test_only_committed_checkpoints_count(tmp_path: Path) -> None:
    for name, whole in [("step-00000010", True), ("step-00000020", False), ("step-9", True), ("other", True)]:
        (tmp_path / name).mkdir()
        if whole:
            (tmp_path / name / "COMMIT").write_text("x")
    assert list(committed_steps(tmp_path)) == [10]
    assert committed_steps(tmp_path / "none") == {}
    assert name_of(10) == "step-00000010"


def test_nothing_is_due_on_a_new_page(page: SaverPage) -> None:
    assert page.due == -1
    page.due = 0
    assert page.due == 0
    assert page.validation(5) is None
    page.validated(5, -0.25)
    assert (page.validation(5), page.validation(4)) == (-0.25, None)
    page.validated(6, 0.5)
    page.validated(5, 1.5, trainer=2)
    assert (page.validation(5), page.validation(5, trainer=2), page.validation(6, trainer=2)) == (-0.25, 1.5, None)


def test_a_missing_page_is_one_clear_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot open the saver's shared page"):
        SaverPage(tmp_path / "none")


# ---- copies ------------------------------------------------------------------------------------------------


def test_a_snapshot_that_is_not_sealed_yet_is_copied_and_not_reported_corrupt(fake_manager: FakeManager) -> None:
    fill(fake_manager, 0, 9)  # leaves a stale digest where the next one will be stored
    fill(fake_manager, 1, 8)
    fake_manager.copy(0, 0, 10, weights("0.w", A, 10))
    fill(fake_manager, 1, 10)
    buffers = fake_manager.list()
    assert next(buffer.state for buffer in buffers if (buffer.slot, buffer.index) == (0, 0)) == "COPIED"
    taken = take(fake_manager, 10, [buffer for buffer in buffers if buffer.index == buffer.slot], [0, 1])  # type: ignore[arg-type]
    entry = next(e for e in taken[0].entries if (e.name, e.state) == ("0.w", "weight"))
    assert np.frombuffer(taken[0].view(entry), np.float32).tolist() == (A + 10).reshape(-1).tolist()
    assert fake_manager.accused == []


def test_a_snapshot_that_mismatches_its_digest_or_is_marked_corrupt_is_not_copied(fake_manager: FakeManager) -> None:
    fill(fake_manager, 0, 10)
    arena = fake_manager.buffer(1, 0).buffer
    table = arena.read()
    arena.view(table.entries[0])[0] ^= 1
    with pytest.raises(SnapshotCorrupt, match="does not match its sealed digest"):
        take(fake_manager, 10, fake_manager.list(), [0, 1])  # type: ignore[arg-type]
    assert fake_manager.accused == [(1, 0, 10)]
    arena.condemn(table.fill)
    seen = [replace(buffer, state="SEALED") for buffer in fake_manager.list()]  # a listing from before it was marked
    with pytest.raises(SnapshotCorrupt, match="marked corrupt"):
        take(fake_manager, 10, seen, [0, 1])  # type: ignore[arg-type]


# ---- the service --------------------------------------------------------------------------------------------


def test_a_saver_that_wakes_late_does_not_move_latest_back(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    run = Run(fake_manager, page, tmp_path / "runs")
    run.await_(lambda: page.due == 10)  # a saver that starts removes empty step folders
    (tmp_path / "runs" / name_of(30)).mkdir()
    (tmp_path / "runs" / name_of(30) / "COMMIT").write_text("by other hosts")
    fill(fake_manager, 0, 10)
    run.await_(lambda: run.news)
    assert run.end() == ["checkpoint_written 10"]
    assert (tmp_path / "runs/latest").read_text() == "step-00000030\n"


def test_a_due_step_is_written_completely_and_the_next_multiple_is_due(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    began_ns = time.monotonic_ns()
    run = Run(fake_manager, page, tmp_path / "runs")
    run.await_(lambda: page.due == 10)
    assert began_ns <= page.beat_ns <= time.monotonic_ns()
    fill(fake_manager, 0, 9)
    fill(fake_manager, 1, 10)
    run.await_(lambda: page.due == 20)
    assert run.end() == ["checkpoint_written 10"]
    assert page.due == -1, "nothing is due after the saver has exited"
    found = open_checkpoint(tmp_path / "runs/step-00000010")
    assert verify(found.root) == []
    assert found.steps == {"0.w": 10, "1.w": 10}
    assert [(g.hyper, g.params) for g in found.groups] == [({"lr": 0.1, "betas": [0.9, 0.95]}, ("0.w", "1.w"))]
    assert {tensor.role for tensor in found.states.values()} == {"param", "optim", "opaque"}
    with Reader(found) as reader:
        assert np.frombuffer(reader.read("0.w", "weight"), np.float32).tolist() == (A + 10).reshape(-1).tolist()
        assert bytes(reader.read("slot1.rng.torch", "rng")) == bytes([1, 2, 3, 4])
    assert (tmp_path / "runs/latest").read_text() == "step-00000010\n"


@pytest.mark.parametrize("told", [False, True])
def test_a_rate_that_is_a_tensor_is_one_number_whatever_rank_it_was_on(fake_manager: FakeManager, told: bool) -> None:
    """The state also loads under another layout, because settings are compared by value and not by location."""
    rate = np.array(0.01, np.float32)
    for slot, name in enumerate(("0.w", "1.w")):
        settings = group(name, lr=np.array(rate), betas=(0.9, np.array(0.95, np.float32)))
        home = origin(hosted=[slot])
        fake_manager.fill(slot, 0, 10, weights(name, A, 10), groups=[settings], scalars={}, origin=home)
    taken: Any = take(fake_manager, 10, fake_manager.list(), range(2))  # type: ignore[arg-type]
    composed = compose([Description.of(describe(one)) for one in taken] if told else taken, job="j", time_s=0.0)
    (found,) = composed.details.groups
    assert (found.hyper["lr"], found.hyper["betas"], found.params) == (0.01, [0.9, 0.95], ("0.w", "1.w"))


def test_nothing_is_reserved_during_a_write_and_missed_due_steps_are_skipped(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    reached, go = threading.Event(), threading.Event()

    class Slow(Disk):
        def fsync(self, fd: int) -> None:
            reached.set()
            assert go.wait(120)
            super().fsync(fd)

    fill(fake_manager, 0, 10)
    run = Run(fake_manager, page, tmp_path / "runs", Slow())
    assert reached.wait(120)
    assert page.due == -1
    fill(fake_manager, 0, 36)
    fill(fake_manager, 1, 37)
    go.set()
    run.await_(lambda: page.due == 40)
    assert run.end() == ["checkpoint_written 10", "checkpoint_written 37"], "the second one at the end of the job"


def test_the_end_of_a_job_leaves_its_newest_state_once(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    fill(fake_manager, 0, 6)
    fill(fake_manager, 1, 7)
    assert Run(fake_manager, page, tmp_path / "runs").end() == ["checkpoint_written 7"]
    assert Run(fake_manager, page, tmp_path / "runs").end() == []


@pytest.mark.parametrize(("whole", "alone", "safe"), [(None, 0, True), (None, 7, False), (6, 7, True)])
def test_a_job_whose_ranks_have_no_common_step_is_not_reported_as_saved(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path, whole: int | None, alone: int, safe: bool
) -> None:
    if whole is not None:
        fill(fake_manager, 0, whole)
    fake_manager.fill(0, 1, alone, weights("0.w", A, alone), groups=[group("0.w")], scalars={})
    for _ in range(2):  # the second one finds the checkpoint of the first
        run = Run(fake_manager, page, tmp_path / "runs")
        run.end()
        assert run.saved == [safe]


def test_the_last_step_is_written_again_if_its_folder_was_removed(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    run = Run(fake_manager, page, tmp_path / "runs")
    fill(fake_manager, 0, 10)
    run.await_(lambda: page.due == 20)
    shutil.rmtree(tmp_path / "runs")
    assert run.end() == ["checkpoint_written 10"] * 2
    assert list(committed_steps(tmp_path / "runs")) == [10]


def test_a_full_disk_is_reported_once_and_retried_at_the_next_due_step(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    class Full(Disk):
        full = True

        def allocate(self, fd: int, nbytes: int) -> None:
            if self.full:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            super().allocate(fd, nbytes)

    disk = Full()
    run = Run(fake_manager, page, tmp_path / "runs", disk)
    for buffer, step in enumerate((10, 20)):
        fill(fake_manager, buffer, step)
        run.await_(lambda step=step: page.due == step + 10)
    disk.full = False
    fill(fake_manager, 0, 30)
    run.await_(lambda: page.due == 40)
    assert run.end() == ["checkpoint_failed 10", "checkpoint_failed 20", "checkpoint_written 30"]
    assert [event.get("first") for event in run.news] == [True, False, None]
    assert "no space left" in run.news[0]["reason"]
    assert sorted(p.name for p in (tmp_path / "runs").iterdir()) == [
        ".holdfast-experiment.json",
        "latest",
        "step-00000030",
    ]


@pytest.mark.parametrize("call", ["pwrite", "fsync", "rename", "mkdir", "write_file"])
def test_a_write_that_fails_at_any_point_leaves_no_files_and_the_saver_continues(
    call: str, fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    disk = Disk()

    def fail(*arguments: Any, **named: Any) -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    setattr(disk, call, fail)
    fill(fake_manager, 0, 10)
    run = Run(fake_manager, page, tmp_path / "runs", disk)
    run.await_(lambda: page.due == 20)
    assert run.end()[0] == "checkpoint_failed 10"
    assert os.listdir(tmp_path / "runs") == [".holdfast-experiment.json"]


def test_damage_in_a_snapshot_is_found_before_the_write_and_reported_to_the_manager(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    fill(fake_manager, 0, 10)
    fake_manager.buffer(1, 0).buffer.memory[4096 + 3] ^= 1
    run = Run(fake_manager, page, tmp_path / "runs")
    run.await_(lambda: page.due == 20)
    assert fake_manager.accused == [(1, 0, 10)]
    fake_manager.buffer(1, 0).buffer.memory[4096 + 3] ^= 1
    fill(fake_manager, 0, 20)
    run.await_(lambda: page.due == 30)
    assert run.end() == ["checkpoint_failed 10", "checkpoint_written 20"]


def test_a_buffer_that_is_overwritten_during_the_copy_is_rejected(
    fake_manager: FakeManager, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(fake_manager, 0, 10)
    opened = fake_manager.open

    def overwritten(slot: int, buffer: int) -> Any:
        mapped = opened(slot, buffer)
        confirm = mapped.buffer.confirm
        monkeypatch.setattr(
            type(mapped.buffer), "confirm", lambda self, table: (fill(fake_manager, 0, 11), confirm(table))[1]
        )
        return mapped

    monkeypatch.setattr(fake_manager, "open", overwritten)
    with pytest.raises(SnapshotIncomplete):
        take(fake_manager, 10, fake_manager.list(), range(2))  # type: ignore[arg-type]


def test_a_share_of_a_step_that_is_not_there_any_more_is_incomplete(fake_manager: FakeManager) -> None:
    fill(fake_manager, 0, 10)
    with pytest.raises(SnapshotIncomplete, match="not on this host"):
        take(fake_manager, 9, fake_manager.list(), [1])  # type: ignore[arg-type]


def test_a_copy_does_not_change_when_the_ranks_continue(fake_manager: FakeManager) -> None:
    fill(fake_manager, 0, 10)
    taken = take(fake_manager, 10, fake_manager.list(), range(2))  # type: ignore[arg-type]
    before = [bytes(one.view(entry)) for one in taken for entry in one.entries]
    fill(fake_manager, 0, 99)
    assert [bytes(one.view(entry)) for one in taken for entry in one.entries] == before


def test_states_of_two_generations_are_never_put_together(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    """One rank's snapshot is from before a failure and the other's from after it: same step, different history."""
    fill(fake_manager, 0, 10, generations=(1, 2))
    run = Run(fake_manager, page, tmp_path / "runs")
    run.await_(lambda: page.due == 11)
    fill(fake_manager, 1, 11, generations=(2, 2))
    run.await_(lambda: page.due == 20)
    assert run.end() == ["checkpoint_written 11"]


def test_the_saver_exits_if_the_manager_does_not_come_back(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    fake_manager.lost = True
    run = Run(fake_manager, page, tmp_path / "runs")
    run.thread.join(120)
    assert not run.thread.is_alive()
    assert page.due == -1


def test_leftovers_of_an_interrupted_saver_are_removed_but_a_write_in_progress_is_not(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    folder = tmp_path / "runs"
    for name in (".step-00000010.tmp-0123456789abcdef", ".step-00000020.tmp-0123456789abcdef", ".mine.tmp-0"):
        (folder / name / "weights").mkdir(parents=True)
    for name in ("step-00000030/.holdfast-pending-0", "step-00000040/.holdfast-removed", "step-00000050/mine"):
        (folder / name).parent.mkdir()
        (folder / name).touch()
    fd = os.open(folder / ".step-00000020.tmp-0123456789abcdef/JOURNAL", os.O_RDWR | os.O_CREAT)
    fcntl.flock(fd, fcntl.LOCK_EX)
    try:
        Run(fake_manager, page, folder).end()
    finally:
        os.close(fd)
    assert sorted(path.name for path in folder.iterdir()) == [
        ".mine.tmp-0",
        ".step-00000020.tmp-0123456789abcdef",
        "step-00000050",
    ]


def test_the_newest_and_the_best_are_kept(fake_manager: FakeManager, page: SaverPage, tmp_path: Path) -> None:
    losses = {10: 0.5, 20: 0.1, 30: 0.9, 40: 0.7, 50: 0.8}
    run = Run(fake_manager, page, tmp_path / "runs", keep=2, keep_best=1)
    for step, loss in losses.items():
        for slot, (name, value) in enumerate([("0.w", A), ("1.w", B)]):
            home, buffer = origin(hosted=[slot]), step // 10 % 2
            fake_manager.fill(slot, buffer, step, weights(name, value, step), report={"loss": loss}, origin=home)
        run.await_(lambda step=step: page.due == step + 10)
    run.end()
    kept = committed_steps(tmp_path / "runs")
    assert list(kept) == [20, 40, 50]
    assert [metric_of(path) for path in kept.values()] == [0.1, 0.7, 0.8]


def test_with_validation_only_validated_steps_are_rated(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    run = Run(fake_manager, page, tmp_path / "runs")
    fill(fake_manager, 0, 10, validates=True, validation_due=True)
    page.validated(10, 0.125)
    run.await_(lambda: page.due == 20)
    fill(fake_manager, 1, 20, validates=True)
    run.await_(lambda: page.due == 30)
    page.validated(35, 0.5)  # a later step, so the saver does not wait for the loss of step 30
    fill(fake_manager, 0, 30, validates=True, validation_due=True)
    run.await_(lambda: page.due == 40)
    run.end()
    assert [metric_of(path) for path in committed_steps(tmp_path / "runs").values()] == [0.125, None, None]


# ---- shares become a checkpoint -----------------------------------------------------------------------------


def save(fake_manager: FakeManager, page: SaverPage, folder: Path) -> Any:
    assert Run(fake_manager, page, folder).end() == ["checkpoint_written 10"]
    return open_checkpoint(folder / "step-00000010")


def test_a_tied_parameter_is_an_alias_only_if_its_copies_are_equal(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    ties = [["0.w", "1.w"]]
    for folder, second in (("equal", A), ("differs", A + np.float32(1e-6))):
        for slot, (name, value) in enumerate([("0.w", A), ("1.w", second)]):
            home = origin(hosted=[slot], ties=ties)
            fake_manager.fill(slot, 0, 10, weights(name, value, 10), groups=[group(name)], scalars={}, origin=home)
        found = save(fake_manager, page, tmp_path / folder)
        equal = folder == "equal"
        assert found.aliases == ({"1.w": "0.w"} if equal else {})
        assert found.groups[0].params == (("0.w",) if equal else ("0.w", "1.w"))
        assert (("1.w", "weight") in found.states) is not equal


@pytest.mark.parametrize("differs", [False, True])
def test_sharded_optimizer_state_is_assembled_and_tied_parameters_are_compared_in_full(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path, differs: bool
) -> None:
    """With ZeRO-1 every holder has the weights and a shard of the optimizer state, which differs by parameter."""
    cuts = {"0.w": (0, 4, 6), "1.w": (0, 1, 6)}
    other = A * 0.5
    if differs:
        other[1, 2] += 1
    for slot in range(2):
        tensors: dict[tuple[str, str], Any] = {}
        parts: dict[tuple[str, str], Any] = {}
        for name, moments in (("0.w", A * 0.5), ("1.w", other)):
            start, stop = cuts[name][slot : slot + 2]
            tensors |= {(name, "weight"): A, (name, "exp_avg"): moments.reshape(-1)[start:stop]}
            parts[name, "exp_avg"] = A.shape, start
        home = origin(hosted=[0, 1], replica=slot, replicas=2, ties=[["0.w", "1.w"]])
        fake_manager.fill(slot, 0, 10, tensors, parts, groups=[group("0.w", "1.w")], scalars={}, origin=home)
    found = save(fake_manager, page, tmp_path / "runs")
    assert found.aliases == ({} if differs else {"1.w": "0.w"})
    with Reader(found) as reader:
        for name, moments in (("0.w", A * 0.5), ("1.w", other)):
            assert bytes(reader.read(name, "exp_avg")) == moments.tobytes()


def test_replicated_state_is_stored_once_and_buffers_that_differ_for_each_replica(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    for slot in range(2):
        tensors = {
            ("0.w", "weight"): A,
            ("0.same", "buffer"): B,
            ("0.mean", "buffer"): B + slot,
            ("0.frozen", "weight"): B,
        }
        home = origin(hosted=[0], replica=slot, replicas=2, units=1)
        fake_manager.fill(slot, 0, 10, tensors, groups=[group("0.w")], scalars={}, origin=home)
    found = save(fake_manager, page, tmp_path / "runs")
    model = {key: tensor.role for key, tensor in found.states.items() if tensor.role != "opaque"}
    assert model == {
        ("0.w", "weight"): "param",
        ("0.frozen", "weight"): "frozen",
        ("0.same", "buffer"): "buffer",
        ("0.mean", "buffer"): "buffer",
        ("0.mean", "buffer.replica1"): "buffer",
    }


def test_groups_with_other_settings_stay_apart_and_steps_that_are_no_scalars_stay_tensors(
    fake_manager: FakeManager, page: SaverPage, tmp_path: Path
) -> None:
    for slot, (name, value) in enumerate([("0.w", A), ("1.w", B)]):
        tensors = {**weights(name, value, 10), (name, "step"): np.full(2, 10, dtype=np.float32)}
        settings = group(name, weight_decay=0.1 * slot)
        fake_manager.fill(slot, 0, 10, tensors, groups=[settings], scalars={name: {"seen": 3}})
    found = save(fake_manager, page, tmp_path / "runs")
    assert [g.params for g in found.groups] == [("0.w",), ("1.w",)]
    assert found.steps == {}
    assert ("0.w", "step") in found.states


def test_a_snapshot_whose_table_was_damaged_is_refused(fake_manager: FakeManager) -> None:
    fill(fake_manager, 0, 10)
    buffer = fake_manager.buffer(0, 0).buffer
    offset = int.from_bytes(buffer.memory[48:56], "little")
    buffer.memory[offset + 20] ^= 1
    with pytest.raises(SnapshotCorrupt):
        take(fake_manager, 10, fake_manager.list(), range(2))  # type: ignore[arg-type]
