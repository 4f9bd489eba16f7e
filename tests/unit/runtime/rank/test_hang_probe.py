"""The hang probe reports only provable findings. Each case runs in its own thread."""

from __future__ import annotations

import concurrent.futures
import contextlib
import ctypes
import os
import pdb
import queue
import signal
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from holdfast.proto.lease import PAGE_BYTES, Finding, LeasePage
from holdfast.runtime.rank.hang_probe import Witness, _may_wake, examine, offer_stack

LEFT = threading.Event()


def loop_of_nothing() -> None:
    while True:
        pass


def loop_that_counts() -> None:
    count, share = 0, 1.5
    while True:
        if count < 5:
            count += 1
        else:
            share = share * 0.5


def loop_that_ends_one_day() -> None:
    count = 0
    while True:
        count += 1
        if count > 10**15:
            return


def loop_that_another_thread_may_end() -> None:
    while not LEFT.__dict__.get("never"):
        pass


def loop_that_calls() -> None:
    while True:
        abs(1)


def loop_that_may_raise() -> None:
    share = 0.5
    while True:
        share = share**1.0


def loop_over_objects() -> None:
    count = Counted()
    while True:
        count += 1


class Counted:
    def __iadd__(self, other: int) -> Counted:
        return self


def event() -> None:
    threading.Event().wait()


def lock_taken_twice() -> None:
    owner = SimpleNamespace(lock=threading.Lock())
    with owner.lock, owner.lock:
        pass


def lock_acquired_twice() -> None:
    lock = threading.Lock()
    lock.acquire()
    lock.acquire()


def lock_with_a_limit() -> None:
    lock = threading.Lock()
    lock.acquire()
    lock.acquire(timeout=1000)


def event_with_a_limit() -> None:
    threading.Event().wait(1000)


def empty_queue() -> None:
    queue.Queue[int]().get()


def future() -> None:
    concurrent.futures.Future[int]().result()


def sleep() -> None:
    time.sleep(1000)


def prompt() -> None:
    pdb.Pdb(stdin=open(os.pipe()[0]), stdout=open(os.devnull, "w")).set_trace()  # noqa: SIM115
    time.sleep(0)


def ended_by_us(busy: Callable[[], None]) -> None:
    with contextlib.suppress(SystemExit):
        busy()


def found(busy: Callable[[], None], others: tuple[Callable[[], None], ...] = ()) -> set[Finding]:
    """Return the findings of several probes of a thread that runs `busy`, while `others` run too."""
    threads = [threading.Thread(target=ended_by_us, args=(target,), daemon=True) for target in (busy, *others)]
    for thread in threads:
        thread.start()
    known = [thread.ident or 0 for thread in threads]
    try:
        deadline = time.monotonic() + 60
        while True:  # until every thread has entered its function
            frames = sys._current_frames()
            names = [{f.f_code.co_name for f in outwards(frames[ident])} for ident in known]
            if all(t.__name__ in n for t, n in zip((busy, *others), names, strict=True)):
                break
            assert time.monotonic() < deadline
        while not have_arrived(dict(zip(threads, (busy, *others), strict=True))):
            assert time.monotonic() < deadline
        looks = set()
        for _ in range(5):
            frames = sys._current_frames()
            looks.add(examine({ident: frames[ident] for ident in known}, known[0]))
            time.sleep(0.001)
        return looks
    finally:
        for ident in known:  # loops would take the processor from the tests that follow
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(ident), ctypes.py_object(SystemExit))


def have_arrived(targets: dict[threading.Thread, Callable[[], None]]) -> bool:
    """Whether each thread is spinning in its loop or blocked in its wait, and not merely short of CPU or of the GIL."""
    clocks = {thread: time.pthread_getcpuclockid(thread.ident or 0) for thread in targets}
    before_s = {thread: time.clock_gettime(clock) for thread, clock in clocks.items()}
    time.sleep(0.02)  # a thread that waits for the GIL wakes every 5 ms

    def has_arrived(thread: threading.Thread) -> bool:
        state = Path(f"/proc/self/task/{thread.native_id}/stat").read_text().rpartition(")")[2].split()[0]
        used_s = time.clock_gettime(clocks[thread]) - before_s[thread]
        return used_s > 0.001 if targets[thread].__name__.startswith("loop_") else (state, used_s) == ("S", 0)

    return all(map(has_arrived, targets))


def outwards(frame: object) -> list[object]:
    found = []
    while frame is not None:
        found.append(frame)
        frame = frame.f_back  # type: ignore[attr-defined]
    return found


@pytest.mark.parametrize("busy", [loop_of_nothing, loop_that_counts])
def test_a_loop_without_a_way_out_is_found(busy: Callable[[], None]) -> None:
    assert found(busy) == {Finding.ENDLESS}


@pytest.mark.parametrize(
    "busy",
    [
        loop_that_ends_one_day,
        loop_that_another_thread_may_end,
        loop_that_calls,
        loop_that_may_raise,
        loop_over_objects,
        sleep,
        event_with_a_limit,
        lock_with_a_limit,
    ],
)
def test_code_that_may_make_progress_is_never_reported_as_hung(busy: Callable[[], None]) -> None:
    assert found(busy) == {Finding.NOTHING}


def test_a_standard_library_thread_may_end_the_wait() -> None:
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        worker = pool.submit(threading.get_ident).result()
        pool.submit(time.sleep, 0.5)  # implemented in C, so it has no frame
        assert _may_wake([sys._current_frames()[worker]])
    timer = threading.Timer(1000, print)
    timer.start()
    assert _may_wake([sys._current_frames()[timer.ident or 0]])
    timer.cancel()


@pytest.mark.parametrize("busy", [event, empty_queue, future, lock_taken_twice, lock_acquired_twice])
def test_a_wait_without_limit_is_abandoned_if_no_other_thread_could_end_it(busy: Callable[[], None]) -> None:
    assert found(busy) == {Finding.ABANDONED}
    assert found(busy, (sleep,)) == {Finding.NOTHING}


def test_a_debugger_prompt_is_detected() -> None:
    assert found(prompt) == {Finding.DEBUGGED}


def test_an_unused_signal_dumps_the_stack_and_user_signals_are_left_alone() -> None:
    mine = signal.signal(signal.SIGRTMAX, lambda *_: None)
    try:
        with tempfile.TemporaryFile() as file:
            number = offer_stack(file.fileno())
            assert number not in (0, signal.SIGRTMAX)
            os.kill(os.getpid(), number)
            file.seek(0)
            assert b"test_an_unused_signal_dumps_the_stack" in file.read()
    finally:
        signal.signal(signal.SIGRTMAX, mine)


@pytest.mark.parametrize("known", [True, False])
def test_an_unknown_native_thread_may_end_the_wait(known: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A library may set an event from such a thread, so a hang is reported only if all belong to gloo or grpc."""
    page = LeasePage(memoryview(bytearray(PAGE_BYTES)))
    made = Witness(page)
    monkeypatch.setattr("holdfast.runtime.rank.hang_probe.examine", lambda frames, thread: Finding.ABANDONED)
    names = set()
    for thread_id in os.listdir("/proc/self/task"):
        with contextlib.suppress(OSError):  # a thread of an earlier test has exited
            names.add(Path(f"/proc/self/task/{thread_id}/comm").read_text().strip())
    monkeypatch.setattr("holdfast.runtime.rank.hang_probe.OWN_NATIVE_THREADS", names if known else frozenset())
    library = ctypes.CDLL(None)
    thread = ctypes.c_ulong()
    assert library.pthread_create(ctypes.byref(thread), None, library.pause, None) == 0
    made.look()
    made.look()
    assert page.finding is (Finding.ABANDONED if known else Finding.NOTHING)
    library.pthread_cancel(thread)
    library.pthread_join(thread, None)


def test_an_examination_keeps_no_variable_alive():
    """The next one would free it, and a tensor's destructor lets the examined frame return in the middle of a read."""

    class Operand:
        def __add__(self, other):
            return examine({0: sys._getframe(1)}, 0)

    value = Operand()
    seen = weakref.ref(value)
    finding = value + 1
    del value
    assert (finding, seen()) == (Finding.NOTHING, None)
