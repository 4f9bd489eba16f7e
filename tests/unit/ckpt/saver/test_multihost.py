"""Savers of several hosts: who writes what, one checkpoint from their parts, and what a lost host costs. In threads."""

from __future__ import annotations

import errno
import itertools
import os
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from holdfast.ckpt.memory.table import ArenaEntry
from holdfast.ckpt.saver.attempt import Attempt, attempt_name, begun
from holdfast.ckpt.saver.multihost import MultiHostSaver
from holdfast.ckpt.saver.parts import assign, merge, renamed, written_as
from holdfast.ckpt.saver.service import Options
from holdfast.ckpt.saver.share_description import RemoteBytes
from holdfast.ckpt.saver.shared_page import SaverPage
from holdfast.ckpt.saver.step_selection import committed_steps, common, holders
from holdfast.ckpt.universal.disk import Disk
from holdfast.ckpt.universal.errors import IncompleteError
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.retention import remove_hidden
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.ckpt.universal.write.save import Part, save_universal

from support.shelf import Shelf, origin

RUN = "0123456789abcdef"
SHAPE = (64, 3)


def values(name: str, step: int) -> Any:
    return np.arange(np.prod(SHAPE), dtype=np.float32).reshape(SHAPE) + step + 1000 * int(name.partition(".")[0])


def states(name: str, step: int) -> dict[tuple[str, str], Any]:
    value = values(name, step)
    moments = {(name, "exp_avg"): value * 0.5, (name, "exp_avg_sq"): value * value}
    return {(name, "weight"): value, **moments, (name, "step"): np.array(step, dtype=np.float32)}


class HostOf:
    """One host: a shelf, a page, a saver in a thread. `disk`: what fails there."""

    def __init__(self, root: Path, folder: Path, name: str, world: int, disk: Disk | None = None) -> None:
        self.shelf, self.news = Shelf(), list[dict[str, Any]]()
        root.mkdir(parents=True, exist_ok=True)
        SaverPage.create(root / name)
        self.page = SaverPage(root / name)
        options = Options(folder=folder, world_size=world, every=10, keep=3, keep_best=0, start=-1, job="j")
        connect: Any = self.shelf.connect
        self.saver = MultiHostSaver(connect, self.page, options, self.news.append, disk, run=RUN, host=name)
        self.thread = threading.Thread(target=self.saver.run)
        self.thread.start()

    def fill(self, slot: int, half: int, step: int, *names: str, generation: int = 1, **meta: Any) -> None:
        """Slot `slot`'s rank, which hosts these parameters, has kept `step` here."""
        tensors = {key: value for name in names for key, value in states(name, step).items()}
        settings = {"lr": 0.1, "names": list(names)}
        where = origin(hosted=[slot], generation=generation, **meta)
        self.shelf.fill(slot, half, step, tensors, groups=[settings], scalars={}, origin=where)

    def end(self) -> list[str]:
        self.saver.stop()
        return self.ended()

    def ended(self) -> list[str]:
        self.thread.join(40)
        assert not self.thread.is_alive()
        return [f"{event['event']} {event['step']}" for event in self.news]


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    """The folder that all hosts share."""
    (tmp_path / "runs").mkdir()
    return tmp_path / "runs"


@pytest.fixture
def team(tmp_path: Path, runs: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Makes hosts, one for each disk, that look into their folder more often than real ones."""
    monkeypatch.setattr("holdfast.ckpt.saver.attempt.POLL_S", 0.02)
    monkeypatch.setattr("holdfast.ckpt.saver.multihost.LOOK_S", 0.05)
    made: list[HostOf] = []

    def make(*disks: Disk | None, world: int = 0) -> list[HostOf]:
        for number, disk in enumerate(disks):
            made.append(HostOf(tmp_path / "pages", runs, f"host{number}", world or len(disks), disk))
        return made

    yield make
    for name in ("GATHER_S", "FOLLOW_S"):
        monkeypatch.setattr(f"holdfast.ckpt.saver.multihost.{name}", 0.3)
    for host in made:
        host.saver.stop()
    for host in made:
        host.thread.join(40)
        host.page.close()
        host.shelf.free()


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A host that is silent for two seconds is lost."""
    monkeypatch.setattr("holdfast.ckpt.saver.attempt.BEAT_S", 0.1)
    monkeypatch.setattr("holdfast.ckpt.saver.attempt.SILENT_S", 2.0)


def names_in(folder: Path) -> set[str]:
    return {path.name for path in folder.iterdir()}


def keep(hosts: list[HostOf], half: int, step: int) -> None:
    """Every rank holds `step`, and rank 0 says that all leave it untouched."""
    for slot, host in enumerate(hosts):
        host.fill(slot, half, step, f"{slot}.w")
    hosts[0].page.reserved = step


def await_(ready: Any, what: Any = "") -> None:
    limit = time.monotonic() + 20
    while not ready():
        assert time.monotonic() < limit, what
        threading.Event().wait(0.005)


def check(path: Path, step: int, names: list[str]) -> None:
    """Whole, and the bytes of that step."""
    assert verify(path) == []
    found = open_checkpoint(path)
    assert found.steps == dict.fromkeys(names, step)
    with Reader(found) as reader:
        for name in names:
            for (_, state), value in states(name, step).items():
                if state != "step":
                    assert bytes(reader.read(name, state)) == value.tobytes(), (name, state)


# ---- together -----------------------------------------------------------------------------------------------


def test_each_host_writes_what_it_holds_and_one_checkpoint_comes_of_it(team: Any, runs: Path) -> None:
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
    assert [host.page.due for host in hosts[1:]] == [-1, -1], "the leader's host alone says what is due"
    for host in hosts:
        host.saver.stop()
    assert [host.ended() for host in hosts] == [["checkpoint_written 10"], [], []]


def test_the_last_state_that_all_hosts_have_is_saved_at_the_end(team: Any, runs: Path) -> None:
    hosts = team(None, None)
    keep(hosts, 0, 6)
    hosts[0].fill(0, 1, 7, "0.w")  # the other host had not copied it
    for host in reversed(hosts):
        host.saver.stop()
    assert [host.ended() for host in hosts] == [["checkpoint_written 6"], []]
    check(runs / "step-00000006", 6, ["0.w", "1.w"])


def test_hosts_that_are_stopped_while_a_checkpoint_is_due_leave_it_whole_and_once(team: Any, runs: Path) -> None:
    hosts = team(None, None)
    keep(hosts, 0, 10)
    await_(lambda: begun(runs, RUN))
    for host in hosts:
        host.saver.stop()
    assert [host.ended() for host in hosts] == [["checkpoint_written 10"], []]
    check(runs / "step-00000010", 10, ["0.w", "1.w"])
    assert names_in(runs) == {"latest", "step-00000010"}


def test_a_folder_that_shows_late_what_others_wrote_and_clocks_that_differ_cost_time_only(
    team: Any, runs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As a network file system does, whose clients keep what they have seen for a while."""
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
    """As sharded moments are: elements [0, 100) on one host, [100, 192) on the other."""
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
    with pytest.raises(IncompleteError, match="not what it was to write"):
        merge({"a": work["b"], "b": work["a"]}, parts, names)


def test_replicated_state_marked_as_such_is_saved_like_any_other(team: Any, runs: Path) -> None:
    """Replicas wrap their metadata once more, so that parity leaves it out."""
    hosts = team(None, None)
    for slot, host in enumerate(hosts):
        host.fill(slot, 0, 10, f"{slot}.w", replica=slot, replicas=2)
        half = host.shelf.half(slot, 0).half
        table = half.read(10)
        marked = {"replicated": True, "blob": table.metadata}
        kept = [bytes(half.view(entry)) for entry in table.entries]
        for entry, data in zip(half.begin(10, bytes(32), 0, table.entries, marked), kept, strict=True):
            half.view(entry)[:] = data
        half.finish()
        judged = half.judge()
        assert judged is not None
        half.seal(judged[0], judged[1])  # type: ignore[arg-type]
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
    await_(lambda: host.news)  # it is not heard of any more
    assert [(e["event"], e["step"]) for e in host.news] == [("checkpoint_failed", 10)]
    assert "host1" in host.news[0]["reason"]
    await_(lambda: names_in(runs) == set(), names_in(runs))
    await_(lambda: host.page.due == 20)
    host.fill(1, 0, 20, "1.w")  # its rank goes on here
    host.fill(0, 1, 20, "0.w")
    host.page.reserved = 20
    await_(lambda: host.page.due == 30, host.news)
    check(runs / "step-00000020", 20, ["0.w", "1.w"])


@pytest.mark.usefixtures("impatient")
def test_a_leader_lost_in_the_middle_holds_up_nobody_and_who_leads_next_takes_nothing_of_its(
    team: Any, runs: Path
) -> None:
    hosts = team(None, None, world=3)
    for slot, host in enumerate(hosts, 1):
        host.fill(slot, 0, 10, f"{slot}.w")
    with Attempt(runs / attempt_name(10, RUN, "host9.gone"), "host9.gone", Disk()) as lost:
        await_(lambda: len(lost.held(lost.names())) == 2)
        shares = [[slot, host] for host, held in lost.held(lost.names()).items() for slot in held]
        lost.tell("choice", {"step": 10, "hosts": [[0, "host9.gone"], *shares], "last": False})
        lost.gather("shares", [host for _, host in shares])
    hosts[1].fill(0, 0, 10, "0.w")  # it is not heard of any more, and rank 0 is here now
    hosts[1].page.reserved = 10
    await_(lambda: hosts[1].page.due == 20, hosts[1].news)
    check(runs / "step-00000010", 10, ["0.w", "1.w", "2.w"])
    assert names_in(runs) == {"latest", "step-00000010"}


@pytest.mark.parametrize("call", ["pwrite", "fsync", "mkdir"])
def test_a_full_disk_on_one_host_fails_that_checkpoint_by_its_name(call: str, team: Any, runs: Path) -> None:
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


def test_who_takes_over_the_lead_removes_what_the_lost_leader_left(team: Any, runs: Path) -> None:
    earlier = runs / attempt_name(10, "f" * 16, "host1.gone")  # by a run of the job that is over
    (earlier / "host1.gone.part").mkdir(parents=True)
    (earlier / "host1.gone.part/x").write_text("half")
    (runs / ".mine.tmp-0").mkdir()
    assert begun(runs, RUN) == [], "nobody takes part in it"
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
    """A host that was cut off may still hold a step as it was before the others did it again."""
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


def test_of_two_that_believe_to_lead_one_checkpoint_comes(team: Any, runs: Path) -> None:
    hosts = team(None, None)
    for host in hosts:
        for slot in range(2):
            host.fill(slot, 0, 10, f"{slot}.w")
    for host in hosts:
        host.page.reserved = 10
    await_(lambda: all(host.page.due > 10 for host in hosts), [host.news for host in hosts])
    assert sum(event["event"] == "checkpoint_written" for host in hosts for event in host.news) >= 1
    check(runs / "step-00000010", 10, ["0.w", "1.w"])


def test_of_two_that_begin_at_the_same_moment_one_gives_way(team: Any, runs: Path) -> None:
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


def test_a_host_that_is_stopped_alone_has_all_save_its_newest_step_also_one_that_still_copies(
    team: Any, runs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.ckpt.saver.multihost.NEWEST_S", 30.0)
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


# ---- decisions ----------------------------------------------------------------------------------------------


def test_a_share_is_copied_where_it_is_whole_and_every_rank_must_have_one() -> None:
    held = {"a": {0: [9, 10]}, "b": {0: [10], 1: [10]}, "c": {2: [9]}}
    assert holders(held, range(2), 10) == {0: "a", 1: "b"}
    assert common(held.values(), range(1)) == [9, 10]
    assert common(held.values(), range(2)) == [10]
    assert common(held.values(), range(3)) == common([], range(1)) == []


def test_a_tie_between_stages_on_two_hosts_is_an_alias_only_if_both_copies_are_equal(team: Any, runs: Path) -> None:
    hosts = team(None, None)
    for half, (step, second) in enumerate([(10, values("0.w", 10)), (20, values("0.w", 20) + np.float32(1e-3))]):
        for slot, value in enumerate((values("0.w", step), second)):
            name = f"{slot}.w"
            where = origin(hosted=[slot], ties=[["0.w", "1.w"]])
            settings = {"lr": 0.1, "names": [name]}
            tensors = {(name, "weight"): value, (name, "exp_avg"): value * 0.5}
            hosts[slot].shelf.fill(slot, half, step, tensors, groups=[settings], scalars={}, origin=where)
        hosts[0].page.reserved = step
        await_(lambda step=step: hosts[0].page.due == step + 10, hosts[0].news)
    first, later = (open_checkpoint(path) for path in committed_steps(runs).values())
    assert (first.aliases, later.aliases) == ({"1.w": "0.w"}, {})
    assert ("1.w", "weight") in later.states
