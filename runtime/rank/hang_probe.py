"""Diagnose hangs from the training thread's stack, and dump that stack on request.

    training thread's frame ──▶ examine(), in the monitor thread ──▶ Finding ──▶ lease page ──▶ the agent decides
    signal from the agent   ──▶ faulthandler writes the stack after the lease page, even while the GIL is held

A timer cannot distinguish slow work from a hang, so only provable findings are reported. Any other activity is
Finding.NOTHING. Timeouts are the agent's concern.
"""

from __future__ import annotations

import contextlib
import dis
import faulthandler
import inspect
import itertools
import logging
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

from holdfast.proto.lease import Finding, LeasePage, Word

from ..state.inspection import locals_of

log = logging.getLogger(__name__)

LOCATE_NS: Final = 1_000_000_000

DEBUGGERS: Final = frozenset({"bdb", "pydevd", "_pydevd_bundle", "debugpy", "code", "IPython"})
"""Packages whose presence on the stack indicates a prompt: pdb and its derivatives, IDEs and interactive shells."""

WAITING_ROOMS: Final = frozenset({"threading", "queue", "concurrent"})
"""Standard library packages that wait for another thread on behalf of their caller."""

OWN_GRPC_THREADS: Final = 2
"""Number of grpc threads that serve the coordinator stream. Any further ones belong to the user."""

OWN_NATIVE_THREADS: Final = frozenset(
    {"gloo_tcp_loop", "pt_gloo_runloop", "grpc_global_tim", "event_engine", "lifeguard"}
)
"""Kernel thread names of gloo (in a protected script) and grpc."""

_HARMLESS: Final = ("NOP", "RESUME", "EXTENDED_ARG", "LOAD_CONST", "LOAD_SMALL_INT", "POP_TOP", "COPY", "SWAP")
_HARMLESS_KINDS: Final = ("LOAD_FAST", "STORE_FAST", "JUMP", "POP_JUMP", "NOT_TAKEN", "COMPARE_OP", "BINARY_OP")
_BESIDE: Final = ("PRECALL", "PUSH_NULL", "EXTENDED_ARG", "CACHE")
_LOCKS: Final = (type(threading.Lock()), type(threading.RLock()))
_SAFE_OPERATORS: Final = frozenset({"+", "-", "*", "+=", "-=", "*=", "<", "<=", ">", ">=", "==", "!="})


class Witness:
    """Observes the training thread. Create it in that thread, and call `look` from the monitor thread."""

    def __init__(self, page: LeasePage, locate: Callable[[FrameType, int], None] = lambda *_: None) -> None:
        """`locate` publishes the whereabouts, given the thread's innermost frame and the current action."""
        self._page = page
        self._thread = threading.get_ident()
        self._action = -1
        self._locate_ns = 0
        self._locate = locate
        page.set(Word.THREAD, threading.get_native_id())

    def look(self) -> None:
        """Publish a finding and the whereabouts of the training thread if it has made no progress."""
        action = self._page.get(Word.ACTION)
        now_ns = time.monotonic_ns()
        if action != self._action:
            self._locate_ns = now_ns + self._page.usual_silence_ns
        elif self._is_overdue(now_ns):
            frames = sys._current_frames()
            frames.pop(threading.get_ident(), None)
            try:
                finding = examine(frames, self._thread)
                if finding is Finding.ABANDONED and self._has_unknown_threads():
                    finding = Finding.NOTHING
                self._page.find(finding, action)
                if now_ns >= self._locate_ns and self._thread in frames:
                    self._locate_ns = now_ns + LOCATE_NS
                    self._locate(frames[self._thread], action)
            except Exception as error:  # an unsupported interpreter: fall back to timeouts
                log.warning(
                    "hang diagnosis failed, so only timeouts detect hangs of this rank: %s: %s",
                    type(error).__name__,
                    error,
                )
                self._thread = 0
        self._action = action

    def _is_overdue(self, now_ns: int) -> bool:
        """Walking the stacks takes the GIL from the training thread, so a step of the usual length is left alone."""
        page = self._page
        return now_ns - page.get(Word.PROGRESS_NS) >= min(page.step_ns, page.usual_silence_ns)

    def _has_unknown_threads(self) -> bool:
        """Whether there is an unknown native thread, from which a library might wake the waiting thread."""
        known = {thread.native_id for thread in threading.enumerate()} | {self._page.get(Word.THREAD)}
        for path in Path("/proc/self/task").glob("*/comm"):
            with contextlib.suppress(OSError):  # the thread has exited
                if int(path.parent.name) not in known and path.read_text().strip() not in OWN_NATIVE_THREADS:
                    return True
        return False


def offer_stack(descriptor: int) -> int:
    """Register a signal that dumps the main thread's stack to `descriptor`. Returns it, or 0 if none is free.

    It is a rarely used real-time signal that has no handler in this process. The agent sends it only to a process that
    it is about to kill.
    """
    for number in range(signal.SIGRTMAX, signal.SIGRTMIN, -1):
        if signal.getsignal(number) is signal.SIG_DFL:
            faulthandler.register(number, file=descriptor, all_threads=False)
            return number
    return 0


def examine(frames: Mapping[int, FrameType], thread: int) -> Finding:
    """Diagnose `thread`. `frames` has the innermost frame of every thread except the caller's."""
    frame = frames.get(thread)
    if frame is None:
        return Finding.NOTHING
    if any(_package(outer) in DEBUGGERS for outer in _outwards(frame)):
        return Finding.DEBUGGED
    if _endless(frame):
        return Finding.ENDLESS
    others = [other for number, other in frames.items() if number != thread]
    if _waits_without_limit(frame) and not _may_wake(others):
        return Finding.ABANDONED
    return Finding.NOTHING


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def _package(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def _endless(frame: FrameType) -> bool:
    """Whether `frame` is in a loop that has no exit and runs no other code.

    Nothing can end such a loop: it makes no call, reads no attribute that another thread sets, and cannot raise.
    """
    code, start = frame.f_code, frame.f_lasti
    if start < 0 or not _harmless(dis.opname[code.co_code[start]]):
        return False  # usually it is in a call
    if not _has_no_way_out(code, start, {*code.co_varnames}):
        return False  # This frame may return at any moment, so its variables are left alone.
    numbers = {name for name, value in locals_of(frame).items() if type(value) in (int, float, bool)}
    return _has_no_way_out(code, start, numbers)


def _harmless(name: str) -> bool:
    return name in _HARMLESS or name.startswith(_HARMLESS_KINDS)


def _has_no_way_out(code: CodeType, start: int, numbers: set[str]) -> bool:
    instructions = list(dis.get_instructions(code))
    places = {instruction.offset: place for place, instruction in enumerate(instructions)}
    waiting, seen = [places[start]], set[int]()
    while waiting:
        place = waiting.pop()
        if place in seen:
            continue
        seen.add(place)
        instruction = instructions[place]
        name = instruction.opname
        if not _harmless(name):
            return False
        operator = instruction.argrepr.removeprefix("bool(").removesuffix(")")  # newer Pythons print bool(<)
        if name in ("COMPARE_OP", "BINARY_OP") and operator not in _SAFE_OPERATORS:
            return False
        if "LOAD_FAST" in name and not set(instruction.argrepr.split(", ")) <= numbers:
            return False
        if "JUMP" in name:
            waiting.append(places[instruction.argval])
        if not name.startswith("JUMP"):
            waiting.append(place + 1)
    return True


def _waits_without_limit(frame: FrameType) -> bool:
    """Whether user code is waiting without a timeout on a lock or on a primitive built from one."""
    for outer in _outwards(frame):
        if outer.f_code is threading.Thread.start.__code__:
            return False  # it waits for a starting thread, which has no frame yet
        if _package(outer) not in WAITING_ROOMS:
            return _package(outer) != "holdfast" and _takes_a_lock(frame)
    return False


def _takes_a_lock(frame: FrameType) -> bool:
    """Whether `frame` is in `with lock:` or `lock.acquire()`, where the lock is a name or an attribute of one."""
    code = frame.f_code
    if dis.opname[code.co_code[frame.f_lasti]] not in ("BEFORE_WITH", "CALL"):
        return False
    before = itertools.takewhile(lambda i: i.offset <= frame.f_lasti, dis.get_instructions(code))
    done = [instruction for instruction in before if instruction.opname not in _BESIDE]
    last = done.pop()
    if last.opname == "CALL" and done[-1].opname == "LOAD_SPECIAL":  # `with` from Python 3.14 on
        while done[-1].opname in ("LOAD_SPECIAL", "SWAP", "COPY"):
            done.pop()
    elif last.opname == "CALL" and (last.arg or done.pop().argval != "acquire"):
        return False
    attributes = []
    while done[-1].opname == "LOAD_ATTR":
        attributes.append(done.pop().argval)
    if not done[-1].opname.startswith(("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME")):
        return False
    value = {**frame.f_globals, **locals_of(frame)}.get(done[-1].argval)
    for name in reversed(attributes):
        value = inspect.getattr_static(value, name, None)  # runs no user code
    return isinstance(value, _LOCKS)


def _may_wake(frames: list[FrameType]) -> bool:
    """Whether any of these threads may run user code or is inside a library whose locks it may hold."""
    grpc = 0
    for frame in frames:
        packages = {_package(outer) for outer in _outwards(frame)} - WAITING_ROOMS
        # No package means a timer or a thread in a frameless call, which may be what the wait is for.
        if not packages or not packages <= {"holdfast", "grpc", "tqdm"}:
            return True
        grpc += packages == {"grpc"}
    return grpc > OWN_GRPC_THREADS
