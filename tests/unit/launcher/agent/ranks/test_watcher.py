"""What the watcher observes of a rank, including while the rank is writing its lease page."""

import ctypes
import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.launcher.agent.ranks.activity import Signs, system_call
from holdfast.launcher.agent.ranks.failure_detector import Health, judge
from holdfast.launcher.agent.ranks.watcher import Page, Slot, Watcher, users_part
from holdfast.launcher.options import Limits
from holdfast.launcher.processes import children
from holdfast.proto.lease import Finding, LeasePage, Phase, Word
from holdfast.proto.slow_storage import StorageQueue, paused_s
from holdfast.runtime.base.rank.hang_probe import offer_stack

from support.waiting import wait_for

S = 1_000_000_000
READS = 16
"""More reads than one sample makes."""


class Stores:
    """The words of a lease page, which records all stores in order."""

    def __init__(self) -> None:
        self.words = dict.fromkeys(map(int, Word), 0)
        self.order: list[tuple[int, int]] = []

    def __getitem__(self, index: int) -> int:
        return self.words[index]

    def __setitem__(self, index: int, value: int) -> None:
        self.words[index] = value
        self.order.append((index, value))


def stores_of(now_ns: int, phase: Phase) -> list[tuple[int, int]]:
    """The stores of one renewal, word by word."""
    page: Any = LeasePage.__new__(LeasePage)
    page._words = Stores()
    page.renew(now_ns, phase)
    found: list[tuple[int, int]] = page._words.order
    return found


class Between:
    """A lease page in which the rank stores single words just before given reads of the watcher."""

    def __init__(self, page: LeasePage, stores: list[tuple[int, int]], before: tuple[int, ...]) -> None:
        self._page = page
        self._due = list(zip(before, stores, strict=True))
        self._reads = 0
        self.pause_s, self.usual_silence_ns = page.pause_s, page.usual_silence_ns

    def get(self, word: Word) -> int:
        while self._due and self._due[0][0] <= self._reads:
            index, value = self._due.pop(0)[1]
            self._page.set(Word(index), value)
        self._reads += 1
        return self._page.get(word)

    finding: Any = LeasePage.finding
    whereabouts = b""


def watched(page: Page) -> Slot:
    """A slot for the test's own process, at time 0 on the watcher's clock."""
    process: Any = SimpleNamespace(pid=os.getpid(), returncode=None, poll=lambda: None)
    slot = Slot(0, 0, page, process, 0)
    slot.open(0)
    slot.hello = True
    slot.sample(0)
    return slot


def test_a_rank_that_continues_after_a_long_wait_is_not_declared_hung_in_any_interleaving() -> None:
    stores = stores_of(9 * S, Phase.EXCHANGE)
    assert len(stores) >= 2
    for before in itertools.combinations_with_replacement(range(READS), len(stores)):
        page = Page.create(0, 0)
        page.lease.renew(5 * S, Phase.WAITING)
        slot = watched(page)
        lease = page.lease
        lease.set(Word.BEAT_NS, 9 * S)
        page.lease = Between(lease, stores, before)  # type: ignore[assignment]
        verdict = judge(slot.sample(4 * S), Limits(user_ns=S // 10))
        page.lease = lease
        slot.close()
        page.close()
        assert verdict.health is Health.ALIVE, (before, verdict)


def test_a_hung_rank_is_detected_and_a_slow_one_is_not() -> None:
    page = Page.create(0, 0)
    page.lease.renew(5 * S, Phase.EXCHANGE)
    slot = watched(page)
    assert judge(slot.sample(4 * S), Limits()).health is Health.ALIVE
    page.lease.find(Finding.ENDLESS, page.lease.get(Word.ACTION))
    assert judge(slot.sample(4 * S), Limits()).health is Health.HUNG
    slot.close()
    page.close()


def test_each_stop_of_a_rank_is_counted_from_its_own_beginning(monkeypatch: pytest.MonkeyPatch) -> None:
    page, stops = Page.create(0, 0), iter([True, True, False, True, True])
    slot = watched(page)
    monkeypatch.setattr(Slot, "_kernel_view", lambda _: (None, next(stops)))
    assert [slot.sample(at * S).stopped_ns for at in (1, 2, 3, 60, 61)] == [0, S, 0, 0, S]
    slot.close()
    page.close()


@pytest.mark.parametrize(("status", "seen"), [(signal.SIGKILL, signal.SIGKILL), (0, None)])
def test_a_death_is_seen_while_a_thread_other_than_the_main_one_frees_the_memory(tmp_path, status, seen) -> None:
    page = Page.create(0, 0)
    slot = watched(page)
    fields = ["Z", "1", "20", "30", "0", "-1", "4", *["0"] * 42, str(int(status))]
    (tmp_path / "stat").write_text(f"12 (python) {' '.join(fields)}")
    with (tmp_path / "stat").open() as stat:
        os.dup2(stat.fileno(), slot.stat_fd)
    assert slot.sample(S).status == seen, "a main thread that returned 0 may have left others running"
    slot.close()
    page.close()


def test_the_stack_of_a_rank_is_cut_where_holdfast_called_the_users_code() -> None:
    page = Page.create(0, 0)
    slot = watched(page)
    assert slot.stack() == "", "the rank has not registered a signal for it"
    page.lease.set(Word.STACK_SIGNAL, offer_stack(page.fd))
    first, *_ = slot.stack().splitlines()
    assert first.endswith((" in _call", " in written"))  # where this process signals itself, or waits for its stack
    slot.close()
    page.close()
    frames = ["threading.py", "train.py", "torch/module.py", offer_stack.__code__.co_filename, "train.py"]
    stack = "\n".join(["Stack (most recent call first):", *(f'  File "{name}", line 1 in f' for name in frames)])
    assert [line.split('"')[1] for line in users_part(stack).splitlines()] == frames[:3]


# ---- the kernel's view of a silent process ----


@pytest.fixture
def started() -> Iterator[Callable[..., subprocess.Popen[bytes]]]:
    """Starts processes that read from a pipe, and kills them with their descendants afterwards."""
    processes: list[subprocess.Popen[bytes]] = []

    def start(*command: str) -> subprocess.Popen[bytes]:
        processes.append(subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True))
        return processes[-1]

    yield start
    for process in processes:
        assert process.stdin is not None
        process.stdin.close()
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def looked_at(pid: int, *, gil_is_held: bool = False) -> Signs:
    """The signs of life of a process that has reached its steady state, after one more check a second later."""
    limit = time.monotonic() + 20
    while not system_call(pid, pid) or system_call(pid, pid) != (time.sleep(0.05), system_call(pid, pid))[1]:
        assert time.monotonic() < limit
    signs = Signs(pid, 0)
    for second in (1, 2, 3):
        signs.look(second * S, pid, gil_is_held=gil_is_held)
    return signs


def test_a_process_in_an_untimed_wait_is_idle(started: Callable[..., subprocess.Popen[bytes]]) -> None:
    signs = looked_at(started("cat").pid)
    assert (signs.rest_ns, signs.halted, signs.debugged) == (2 * S, False, False)


def test_only_a_process_that_keeps_working_is_checked_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = [0]
    looks = []

    def family(pid: int) -> dict[int, Any]:
        looks.append(clock[0])
        return {pid: SimpleNamespace(ticks=1000 * min(clock[0], 30), state="S")}

    monkeypatch.setattr("holdfast.launcher.agent.ranks.activity._family", family)
    signs = Signs(os.getpid(), 0)
    monkeypatch.setattr("holdfast.launcher.agent.ranks.activity._written_bytes", lambda pid: 0)
    for clock[0] in range(1, 40):
        signs.look(clock[0] * S, os.getpid(), gil_is_held=False)
    assert looks == [1, 2, 3, 4, 5, 7, 9, 12, 15, 19, 23, 27, 31, 35, 36, 37, 38, 39]
    assert signs.unworked_ns == 8 * S


def test_no_process_is_idle_while_its_agent_waits_for_storage(started: Callable[..., subprocess.Popen[bytes]]) -> None:
    answer = threading.Event()
    StorageQueue().submit(answer.wait)
    try:
        assert looked_at(started("cat").pid).rest_ns == 0
    finally:
        answer.set()
        wait_for(lambda: not paused_s(), 60.0)


def test_a_process_is_not_idle_while_another_of_its_threads_waits_in_the_kernel(
    started: Callable[..., subprocess.Popen[bytes]], tmp_path: Path
) -> None:
    os.mkfifo(fifo := tmp_path / "fifo")  # The thread is in state D until its child has opened this.
    spawn = f"os.posix_spawn('/bin/true', ['true'], {{}}, file_actions=[(os.POSIX_SPAWN_OPEN, 9, '{fifo}', 0, 0)])"
    pid = started(sys.executable, "-c", f"import os, threading; threading.Thread(target=lambda: {spawn}).start()").pid
    wait_for(lambda: children(pid), 60.0)
    try:
        assert looked_at(pid, gil_is_held=True).rest_ns == 0
    finally:
        fifo.write_bytes(b"")


def test_a_process_that_sleeps_or_has_a_busy_child_is_not_idle(
    started: Callable[..., subprocess.Popen[bytes]],
) -> None:
    assert looked_at(started("sleep", "1000").pid).rest_ns == 0
    assert looked_at(started("sh", "-c", "while :; do :; done & wait").pid).rest_ns == 0, "a compiler, say"


def test_a_process_that_waits_for_a_signal_is_halted_if_it_holds_the_gil(
    started: Callable[..., subprocess.Popen[bytes]],
) -> None:
    pid = started(sys.executable, "-S", "-c", "import signal; signal.pause()").pid
    assert looked_at(pid, gil_is_held=True).halted
    assert not looked_at(pid).halted


def test_a_debugger_is_seen(started: Callable[..., subprocess.Popen[bytes]]) -> None:
    pid = started("cat").pid
    seize = 0x4206
    assert ctypes.CDLL(None).ptrace(seize, pid, None, None) == 0
    assert looked_at(pid).debugged


def test_a_long_silence_is_logged_once_with_the_ranks_activity() -> None:
    page = Page.create(0, 0)
    page.lease.renew(5 * S, Phase.OPTIMIZER)
    watcher = Watcher(Limits())
    slot = watcher.slots[0] = watched(page)
    heard = []
    for second in range(1, 70):
        watcher.clock_ns = second * S
        slot.sample(watcher.clock_ns)
        heard += watcher.slow()
    assert heard == [
        f"rank 0 (pid {os.getpid()}) has been in optimizer for 61 s and is busy; no earlier phase took more than 0.0 s"
    ]
    watcher.close()


HOLDER = """
import mmap, sys
from holdfast.proto import exit_lock
memory = mmap.mmap(int(sys.argv[1]), 0)
exit_lock.hold(memory)
print(flush=True)
sys.stdin.read()
"""


def test_the_agent_rests_only_while_a_rank_trains_normally_and_its_exit_wakes_it() -> None:
    page, watcher, woken = Page.create(0, 0), Watcher(Limits()), threading.Event()
    command = [sys.executable, "-c", HOLDER, str(page.fd)]
    slot = watcher.slots[0] = watched(page)
    page.lease.renew(1, Phase.SCRIPT)
    page.lease.set(Word.STEP_NS, 2 * 10**9)
    assert watcher.rest(woken.set, 9.0) == 0, "nothing would report an exit yet"
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=[page.fd]) as process:
        process.stdout.readline()
        assert [watcher.rest(woken.set, most_s) for most_s in (-1.0, 0.2, 9.0)] == [0, 0.2, 0.5]
        for now_s in (1, 100, 200):
            watcher.advance(now_s * 10**9)
            watcher.rest(woken.set, 9.0 if now_s == 1 else 0.0)
        assert watcher.clock_ns == 7 * 10**8, "a rest counts as watching, but a frozen agent does not"
        slot.marks.stopped_at_ns = 0
        assert watcher.rest(woken.set, 9.0) == 0
        slot.marks.stopped_at_ns = -1
        page.lease.find(Finding.ENDLESS, page.lease.get(Word.ACTION))
        assert watcher.rest(woken.set, 9.0) == 0
        page.lease.renew(2, Phase.SCRIPT)
        assert watcher.rest(woken.set, 9.0) == 0.5
        assert not woken.is_set()
        process.kill()
        assert woken.wait(60.0)
        assert watcher.rest(woken.set, 9.0) == 0
