"""The hang probe reports only provable findings. Each case runs in its own thread."""

import contextlib
import ctypes
import os
import pdb
import signal
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path

import pytest

from holdfast.proto.lease import Finding
from holdfast.runtime.base.rank.hang_probe import examine, offer_stack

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


def sleep() -> None:
    time.sleep(1000)


def prompt() -> None:
    pdb.Pdb(stdin=open(os.pipe()[0]), stdout=open(os.devnull, "w")).set_trace()  # noqa: SIM115
    time.sleep(0)


def ended_by_us(busy: Callable[[], None]) -> None:
    with contextlib.suppress(SystemExit):
        busy()


def found(busy: Callable[[], None]) -> set[Finding]:
    """Return the findings of several probes of a thread that runs `busy`."""
    thread = threading.Thread(target=ended_by_us, args=(busy,), daemon=True)
    thread.start()
    ident = thread.ident or 0
    try:
        deadline = time.monotonic() + 60
        while busy.__name__ not in {frame.f_code.co_name for frame in outwards(sys._current_frames()[ident])}:
            assert time.monotonic() < deadline
        while not has_arrived(thread, busy):
            assert time.monotonic() < deadline
        looks = set()
        for _ in range(5):
            looks.add(examine(sys._current_frames()[ident]))
            time.sleep(0.001)
        return looks
    finally:
        # A loop would take the processor from later tests. A blocked thread would never receive the exception, and
        # while one is pending, Python 3.11 spins at the start of any traced function.
        if busy.__name__.startswith("loop_"):
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(ident), ctypes.py_object(SystemExit))
            thread.join()


def has_arrived(thread: threading.Thread, busy: Callable[[], None]) -> bool:
    """Whether the thread is spinning in its loop or blocked in its wait, and not merely short of CPU or of the GIL."""
    clock = time.pthread_getcpuclockid(thread.ident or 0)
    before_s = time.clock_gettime(clock)
    time.sleep(0.02)  # a thread that waits for the GIL wakes every 5 ms
    state = Path(f"/proc/self/task/{thread.native_id}/stat").read_text().rpartition(")")[2].split()[0]
    used_s = time.clock_gettime(clock) - before_s
    return used_s > 0.001 if busy.__name__.startswith("loop_") else (state, used_s) == ("S", 0)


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
        event,
    ],
)
def test_code_that_may_make_progress_is_never_reported_as_hung(busy: Callable[[], None]) -> None:
    assert found(busy) == {Finding.NOTHING}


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


def test_an_examination_keeps_no_variable_alive():
    """The next one would free it, and a tensor's destructor lets the examined frame return in the middle of a read."""

    class Operand:
        def __add__(self, other):
            return examine(sys._getframe(1))

    value = Operand()
    seen = weakref.ref(value)
    finding = value + 1
    del value
    assert (finding, seen()) == (Finding.NOTHING, None)
