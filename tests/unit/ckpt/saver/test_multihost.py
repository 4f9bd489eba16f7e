"""Savers of several hosts, run in threads: dividing the work, merging the parts, and losing a host."""

import errno
import itertools
import os
import threading
import time
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from holdfast.ckpt.memory.table import ArenaEntry
from holdfast.ckpt.saver.attempt import Attempt, attempt_name, begun
from holdfast.ckpt.saver.parts import assign, merge, renamed, written_as
from holdfast.ckpt.saver.share_description import RemoteBytes
from holdfast.ckpt.saver.step_selection import committed_steps, common, holders
from holdfast.ckpt.universal.disk import Disk
from holdfast.ckpt.universal.errors import IncompleteError
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.retention import remove_hidden
from holdfast.ckpt.universal.write.save import Part, save_universal

from support.fake_manager import origin
from support.saver_hosts import RUN, SHAPE, await_, check, keep, values
from support.universal import Bucket

pytestmark = pytest.mark.job


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat a host as lost after two seconds of silence."""
    monkeypatch.setattr("holdfast.ckpt.saver.attempt.BEAT_S", 0.1)
    monkeypatch.setattr("holdfast.ckpt.saver.attempt.SILENT_S", 2.0)


def names_in(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir()} - {".holdfast-experiment.json"}


# ---- together -----------------------------------------------------------------------------------------------


def test_each_host_writes_its_own_shares_into_one_checkpoint(team: Any, runs: Path) -> None:
    hosts = team(None, None, None)
    keep(hosts, 0, 10)
    await_(lambda: hosts[0].page.due == 20, hosts[0].news)
    path = runs / "step-00000010"
    check(path, 10, ["0.w", "1.w", "2.w"])
    assert sorted(p.name for p in (path / "optim").iterdir() if p.name.startswith("exp_avg-")) == [
        f"exp_avg-{n:05}-of-00003.safetensors" for n in (1, 2, 3)
    ]
    index = (path / "weights/model.safetensors.index.json").read_text()
    assert all(f'"{n}.w": "model-{n + 1:05}-of-00003.safetensors"' in index for n in range(3))
    assert names_in(path) == {"COMMIT", "MANIFEST.json", "optim", "state", "weights"}
    assert names_in(runs) == {"latest", "step-00000010"}
    assert [host.page.due for host in hosts[1:]] == [-1, -1], "only the leader publishes a due step"
    for host in hosts:
        host.saver.stop()
    assert [host.ended() for host in hosts] == [["checkpoint_written 10"], [], []]


def test_hosts_write_together_where_folders_cannot_be_renamed(team: Any, runs: Path) -> None:
    (runs / "step-00000010").mkdir(parents=True)
    (runs / "step-00000010/.holdfast-pending-0").touch()  # left by a leader that was killed
    hosts = team(Bucket(), Bucket())
    keep(hosts, 0, 10)
    await_(lambda: hosts[0].page.due == 20, hosts[0].news)
    for host in hosts:
        host.saver.stop()
    assert [host.ended() for host in hosts] == [["checkpoint_written 10"], []]
    check(runs / "step-00000010", 10, ["0.w", "1.w"])
    assert names_in(runs) == {"latest", "step-00000010"}


def test_the_last_state_that_all_hosts_have_is_saved_at_the_end(team: Any, runs: Path) -> None:
    hosts = team(None, None)
    keep(hosts, 0, 6)
    hosts[0].fill(0, 1, 7, "0.w")  # the other host had not copied it
    for host in reversed(hosts):
        host.saver.stop()
    assert [host.ended() for host in hosts] == [["checkpoint_written 6"], []]
    check(runs / "step-00000006", 6, ["0.w", "1.w"])


def test_hosts_stopped_while_a_checkpoint_is_due_write_it_completely_and_once(team: Any, runs: Path) -> None:
    stopped = threading.Event()

    class Held(Disk):
        def fsync(self, fd: int) -> None:
            assert stopped.wait(120), "the attempt must not end before the hosts are stopped"
            super().fsync(fd)

    hosts = team(None, Held())
    keep(hosts, 0, 10)
    await_(lambda: begun(runs, RUN))
    for host in hosts:
        host.saver.stop()
    stopped.set()
    assert [host.ended() for host in hosts] == [["checkpoint_written 10"], []]
    check(runs / "step-00000010", 10, ["0.w", "1.w"])
    assert names_in(runs) == {"latest", "step-00000010"}


def test_delayed_file_visibility_and_clock_skew_cost_only_time(
    team: Any, runs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Simulates a network file system whose clients cache directory listings."""
    shown: dict[Attempt, list[set[str]]] = {}
    look, hours = Attempt.names, itertools.count(0, 3600)

    def late(self: Attempt) -> set[str]:
        shown.setdefault(self, [set(), set(), set()]).append(look(self))
        return shown[self][-4]

    monkeypatch.setattr(Attempt, "names", late)
    monkeypatch.setattr(time, "time", lambda: float(next(hours)))
    hosts = team(None, None)
    keep(hosts, 0, 10)
    await_(lambda: hosts[0].page.due == 20, hosts[0].news)
    check(runs / "step-00000010", 10, ["0.w", "1.w"])


def test_a_parameter_of_two_hosts_is_one_tensor_with_a_slab_of_each(tmp_path: Path) -> None:
    """As with sharded optimizer state: elements [0, 100) are on one host and [100, 192) on the other."""
    whole = values("0.w", 3)
    held = []
    for slot, (start, stop) in enumerate(((0, 100), (100, whole.size))):
        entry = ArenaEntry("0.w", "exp_avg", "F32", SHAPE, start, stop, 4096)
        held.append(Part("0.w", "exp_avg", "F32", SHAPE, start, stop, RemoteBytes(slot, entry), "optim"))
    empty = ArenaEntry("0.none", "buffer", "F32", (0,), 0, 0, 4096)
    held.append(Part("0.none", "buffer", "F32", (0,), 0, 0, RemoteBytes(1, empty), "buffer"))
    work = assign(held, {0: "a", 1: "b"})
    parts = {}
    for host, chosen in work.items():
        written = []
        for part, start, stop in chosen:
            plan = written_as(part, start, stop)
            data = whole.reshape(-1)[start:stop].tobytes()
            written.append(Part(plan.name, plan.state, plan.dtype, plan.shape, 0, stop - start, data, plan.role))
        parts[host] = save_universal(tmp_path / host, written)
    names = renamed(parts)
    found = merge(work, parts, names).states
    assert found.keys() == {("0.w", "exp_avg"), ("0.none", "buffer")}
    slabs = found["0.w", "exp_avg"].slabs
    assert [slab.flat for slab in slabs] == [(0, 100), (100, whole.size)]
    paths = {name: parts[host].root / path for (host, path), name in names.items()}
    data = b"".join(paths[slab.span.file].read_bytes()[slab.span.offset : slab.span.stop] for slab in slabs)
    assert data == whole.tobytes()
    with pytest.raises(IncompleteError, match="does not match its assignment"):
        merge({"a": work["b"], "b": work["a"]}, parts, names)


def test_replicated_state_marked_as_such_is_saved_like_any_other(team: Any, runs: Path) -> None:
    """Replicas wrap their metadata once more, so that parity leaves it out."""
    hosts = team(None, None)
    for slot, host in enumerate(hosts):
        host.fill(slot, 0, 10, f"{slot}.w", replica=slot, replicas=2)
        buffer = host.fake_manager.buffer(slot, 0).buffer
        table = buffer.read(10)
        marked = {"replicated": True, "blob": table.metadata}
        kept = [bytes(buffer.view(entry)) for entry in table.entries]
        for entry, data in zip(buffer.begin(10, bytes(32), 0, table.entries, marked), kept, strict=True):
            buffer.view(entry)[:] = data
        buffer.finish()
        judged = buffer.judge()
        assert judged is not None
        buffer.seal(judged[0], judged[1])  # type: ignore[arg-type]
    hosts[0].page.reserved = 10
    await_(lambda: hosts[0].page.due == 20, hosts[0].news)
    check(runs / "step-00000010", 10, ["0.w", "1.w"])


# ---- what is lost -------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("impatient")
def test_a_host_lost_while_it_writes_costs_that_checkpoint_and_leaves_nothing(team: Any, runs: Path) -> None:
    (host,) = team(None, world=2)
    host.fill(0, 0, 10, "0.w")
    host.page.reserved = 10
    await_(lambda: begun(runs, RUN))
    (folder,) = begun(runs, RUN)
    with Attempt(folder, "host1.gone", Disk()) as lost:
        lost.hold({1: [10]})
        lost.gather("choice", [lost.leader])
    await_(lambda: host.news)  # the lost host stays silent
    assert [(e["event"], e["step"]) for e in host.news] == [("checkpoint_failed", 10)]
    assert "host1" in host.news[0]["reason"]
    await_(lambda: names_in(runs) == set(), names_in(runs))
    await_(lambda: host.page.due == 20)
    host.fill(1, 0, 20, "1.w")  # its rank resumes on this host
    host.fill(0, 1, 20, "0.w")
    host.page.reserved = 20
    await_(lambda: host.page.due == 30, host.news)
    check(runs / "step-00000020", 20, ["0.w", "1.w"])


@pytest.mark.usefixtures("impatient")
def test_a_leader_lost_midway_blocks_no_host_and_the_next_leader_reuses_none_of_its_files(
    team: Any, runs: Path
) -> None:
    hosts = team(None, None, world=3)
    for slot, host in enumerate(hosts, 1):
        host.fill(slot, 0, 10, f"{slot}.w")
    with Attempt(runs / attempt_name(10, RUN, "host9.gone"), "host9.gone", Disk()) as lost:
        await_(lambda: len(lost.held(lost.names())) == 2)
        shares = [[slot, host] for host, held in lost.held(lost.names()).items() for slot in held]
        lost.publish("choice", {"step": 10, "hosts": [[0, "host9.gone"], *shares], "last": False, "decoded": []})
        lost.gather("shares", [host for _, host in shares])
    hosts[1].fill(0, 0, 10, "0.w")  # the leader stays silent, and rank 0 has moved here
    hosts[1].page.reserved = 10
    await_(lambda: hosts[1].page.due == 20, hosts[1].news)
    check(runs / "step-00000010", 10, ["0.w", "1.w", "2.w"])
    assert names_in(runs) == {"latest", "step-00000010"}


@pytest.mark.parametrize("call", ["pwrite", "fsync", "mkdir"])
def test_a_full_disk_on_one_host_fails_that_checkpoint_and_names_the_host(call: str, team: Any, runs: Path) -> None:
    disk = Disk()
    hosts = team(None, disk)

    def fail(*arguments: Any, **named: Any) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    setattr(disk, call, fail)
    keep(hosts, 0, 10)
    await_(lambda: hosts[0].news)
    assert hosts[0].news[0]["event"] == "checkpoint_failed"
    assert "no space left" in hosts[0].news[0]["reason"]
    assert "host1" in hosts[0].news[0]["reason"]
    delattr(disk, call)
    keep(hosts, 1, 20)
    await_(lambda: hosts[0].page.due == 30, hosts[0].news)
    assert list(committed_steps(runs)) == [20]


def test_a_new_leader_removes_what_the_lost_leader_left(team: Any, runs: Path) -> None:
    earlier = runs / attempt_name(10, "f" * 16, "host1.gone")  # left by an earlier run of the job
    (earlier / "host1.gone.part").mkdir(parents=True)
    (earlier / "host1.gone.part/x").write_text("half")
    (runs / ".mine.tmp-0").mkdir()
    assert begun(runs, RUN) == [], "no host takes part in it"
    hosts = team(None, None)
    hosts[1].fill(1, 0, 10, "1.w")
    hosts[1].fill(0, 0, 10, "0.w")  # rank 0 is here now
    hosts[1].page.reserved = 10
    await_(lambda: hosts[1].page.due == 20, hosts[1].news)
    check(runs / "step-00000010", 10, ["0.w", "1.w"])
    assert names_in(runs) == {"latest", "step-00000010", ".mine.tmp-0"}


def test_a_step_that_only_rank_0_still_has_is_passed_over_for_the_next_that_all_have(team: Any, runs: Path) -> None:
    """A rank that was rebuilt on another host has the step that the job resumed from, and none before."""
    hosts = team(None, None)
    hosts[0].fill(0, 0, 10, "0.w")
    hosts[0].fill(0, 1, 11, "0.w")
    hosts[1].fill(1, 0, 11, "1.w")
    hosts[0].page.reserved = 10
    await_(lambda: hosts[0].page.due == 20, hosts[0].news)
    assert list(committed_steps(runs)) == [11]
    check(runs / "step-00000011", 11, ["0.w", "1.w"])


def test_states_of_two_generations_are_never_put_together(team: Any, runs: Path) -> None:
    """A host that was cut off may still hold an old version of a step that the others have recomputed."""
    hosts = team(None, None)
    hosts[0].fill(0, 0, 10, "0.w", generation=2)
    hosts[1].fill(1, 0, 10, "1.w")
    hosts[0].page.reserved = 10
    await_(lambda: hosts[0].page.due == 11, hosts[0].news)
    assert committed_steps(runs) == {}
    for slot, host in enumerate(hosts):
        host.fill(slot, 1, 11, f"{slot}.w", generation=2)
    hosts[0].page.reserved = 11
    await_(lambda: hosts[0].page.due == 20, hosts[0].news)
    check(runs / "step-00000011", 11, ["0.w", "1.w"])


def test_two_hosts_that_both_lead_produce_one_checkpoint(team: Any, runs: Path) -> None:
    hosts = team(None, None)
    for host in hosts:
        for slot in range(2):
            host.fill(slot, 0, 10, f"{slot}.w")
    for host in hosts:
        host.page.reserved = 10
    await_(lambda: all(host.page.due > 10 for host in hosts), [host.news for host in hosts])
    assert sum(event["event"] == "checkpoint_written" for host in hosts for event in host.news) >= 1
    check(runs / "step-00000010", 10, ["0.w", "1.w"])


def test_one_of_two_simultaneous_attempts_yields(team: Any, runs: Path) -> None:
    """Each would wait for what the other has."""
    (host,) = team(None, world=2)
    host.fill(0, 0, 10, "0.w")
    host.page.reserved = 10
    await_(lambda: begun(runs, RUN))
    with Attempt(runs / attempt_name(9, RUN, "host1.x"), "host1.x", Disk()) as other:
        await_(lambda: list(other.held(other.names()).values()) == [{0: [10]}])
        assert begun(runs, RUN) == [other.folder]
        remove_hidden(other.folder, Disk())


def test_a_host_alone_ends_without_a_leader(team: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.ckpt.saver.multihost.FOLLOW_S", 0.3)
    monkeypatch.setattr("holdfast.ckpt.saver.multihost.GATHER_S", 0.3)
    hosts = team(None, None)
    hosts[1].fill(1, 0, 6, "1.w")
    assert hosts[1].end() == ["checkpoint_failed 6"]


def test_a_host_stopped_alone_makes_all_hosts_save_its_newest_step_even_if_one_is_still_copying(
    team: Any, runs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.ckpt.saver.multihost.NEWEST_S", 30.0)
    monkeypatch.setattr("holdfast.ckpt.saver.multihost.FOLLOW_S", 0.3)
    hosts = team(None, None)
    for slot, host in enumerate(hosts):
        host.fill(slot, 0, 5, f"{slot}.w")
    hosts[1].fill(1, 1, 6, "1.w")
    await_(lambda: hosts[0].page.due == 10)
    hosts[1].saver.stop()
    await_(lambda: list(runs.glob(".step-*/host0.*.held-*")))
    hosts[0].fill(0, 1, 6, "0.w")
    hosts[1].end()
    assert list(committed_steps(runs)) == [6]
    check(runs / "step-00000006", 6, ["0.w", "1.w"])


def test_old_copies_of_the_other_hosts_ranks_do_not_make_a_stopped_host_save_their_step(
    team: Any, runs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host has such copies after it has saved those ranks just in time."""
    monkeypatch.setattr("holdfast.ckpt.saver.multihost.NEWEST_S", 30.0)
    hosts = team(None, None)
    for slot, host in enumerate(hosts):
        hosts[1].fill(slot, 0, 5, f"{slot}.w")
        host.fill(slot, 1, 8, f"{slot}.w")
    await_(lambda: hosts[0].page.due == 10)
    hosts[1].end()
    assert list(committed_steps(runs)) == [8]
    check(runs / "step-00000008", 8, ["0.w", "1.w"])


# ---- decisions ----------------------------------------------------------------------------------------------


def test_a_share_is_copied_on_a_host_where_it_is_complete_and_every_rank_needs_one() -> None:
    held = {"a": {0: [9, 10]}, "b": {0: [10], 1: [10]}, "c": {2: [9]}}
    assert holders(held, range(2), 10) == {0: "a", 1: "b"}
    assert common(held.values(), range(1)) == [9, 10]
    assert common(held.values(), range(2)) == [10]
    assert common(held.values(), range(3)) == common([], range(1)) == []


def test_a_tie_between_stages_on_two_hosts_is_an_alias_only_if_both_copies_are_equal(team: Any, runs: Path) -> None:
    hosts = team(None, None)
    for buffer, (step, second) in enumerate([(10, values("0.w", 10)), (20, values("0.w", 20) + np.float32(1e-3))]):
        for slot, value in enumerate((values("0.w", step), second)):
            name = f"{slot}.w"
            where = origin(hosted=[slot], ties=[["0.w", "1.w"]])
            settings = {"lr": 0.1, "names": [name]}
            tensors = {(name, "weight"): value, (name, "exp_avg"): value * 0.5}
            hosts[slot].fake_manager.fill(slot, buffer, step, tensors, groups=[settings], scalars={}, origin=where)
        hosts[0].page.reserved = step
        await_(lambda step=step: hosts[0].page.due == step + 10, hosts[0].news)
    first, later = (open_checkpoint(path) for path in committed_steps(runs).values())
    assert (first.aliases, later.aliases) == ({"1.w": "0.w"}, {})
    assert ("1.w", "weight") in later.states


def test_columns_of_two_hosts_and_a_shard_that_differs_between_replicas_are_all_stored(team: Any, runs: Path) -> None:
    """As with tensor parallelism. Host 0 has two blocks of columns, and host 2 another version of host 1's block."""
    hosts, whole = team(None, None, None), np.arange(24, dtype=np.float32).reshape(4, 6)
    outer, inner = (((0, 4),), ((0, 1), (4, 6))), (((0, 4),), ((1, 4),))
    shards = [(outer, whole[:, [0, 4, 5]]), (inner, whole[:, 1:4]), (inner, -whole[:, 1:4])]
    for slot, (host, (selection, shard)) in enumerate(zip(hosts, shards, strict=True)):
        where = {"origin": origin(hosted=[0], replica=slot, replicas=3), "groups": [], "scalars": {}}
        host.fake_manager.fill(
            slot, 0, 10, {("w", "weight"): shard}, {("w", "weight"): (whole.shape, selection)}, **where
        )
    hosts[0].page.reserved = 10
    await_(lambda: hosts[0].page.due == 20, hosts[0].news)
    with Reader(open_checkpoint(runs / "step-00000010")) as reader:
        assert bytes(reader.read("w", "weight")) == whole.tobytes()
        assert bytes(reader.read("w", "weight.replica2")) == shards[2][1].tobytes()
