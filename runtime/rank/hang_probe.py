"""What the training thread is at while it makes no progress, seen by the monitor thread; and its stack, on request.

    training thread's frame ──▶ examine() ──▶ Finding ──▶ lease page ──▶ the agent's judgement
    signal of the agent     ──▶ faulthandler: the stack, behind the lease page; works with the GIL held too

Slow work and a hang look alike to a clock. A finding is only what cannot be otherwise: everything else that a thread
may be busy with is Finding.NOTHING. Not here: how long anything may take.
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
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import CodeType, FrameType
from typing import Final

from holdfast.proto.lease import Finding, LeasePage, Word

log = logging.getLogger(__name__)

DEBUGGERS: Final = frozenset({"bdb", "pydevd", "_pydevd_bundle", "debugpy", "code", "IPython"})
"""Packages on the stack of whoever sits at a prompt: pdb and all that is made of it, IDEs, interactive shells."""

WAITING_ROOMS: Final = frozenset({"threading", "queue", "concurrent"})
"""Where the standard library waits for another thread, on somebody's behalf."""

OWN_GRPC_THREADS: Final = 2
"""The stream to the coordinator is served by so many threads of grpc's; further ones are the user's."""

OWN_NATIVE_THREADS: Final = frozenset(
    {"gloo_tcp_loop", "pt_gloo_runloop", "grpc_global_tim", "event_engine", "lifeguard"}
)
"""gloo's (of a protected script) and grpc's, by the names that the kernel shows."""

_HARMLESS: Final = ("NOP", "RESUME", "EXTENDED_ARG", "LOAD_CONST", "LOAD_SMALL_INT", "POP_TOP", "COPY", "SWAP")
_HARMLESS_KINDS: Final = ("LOAD_FAST", "STORE_FAST", "JUMP", "POP_JUMP", "NOT_TAKEN", "COMPARE_OP", "BINARY_OP")
_BESIDE: Final = ("PRECALL", "PUSH_NULL", "EXTENDED_ARG", "CACHE")
_LOCKS: Final = (type(threading.Lock()), type(threading.RLock()))
_SAFE_OPERATORS: Final = frozenset({"+", "-", "*", "+=", "-=", "*=", "<", "<=", ">", ">=", "==", "!="})


class Witness:
    """Made by the training thread; `look` is the monitor thread's."""

    def __init__(self, page: LeasePage) -> None:
        self._page = page
        self._thread = threading.get_ident()
        self._action = -1
        page.set(Word.THREAD, threading.get_native_id())

    def look(self) -> None:
        """Tell what the training thread is at, if it made no progress since the last look."""
        action = self._page.get(Word.ACTION)
        if action == self._action:
            frames = sys._current_frames()
            frames.pop(threading.get_ident(), None)
            try:
                finding = examine(frames, self._thread)
                if finding is Finding.ABANDONED and self._has_unknown_threads():
                    finding = Finding.NOTHING
                self._page.find(finding, action)
            except Exception as error:  # an interpreter that this was not written for: its ranks are judged by time
                log.warning("hangs of this rank are found late: %s: %s", type(error).__name__, error)
                self._thread = 0
        self._action = action

    def _has_unknown_threads(self) -> bool:
        """Whether a thread that only C knows is there, beside ours: a library may answer from it."""
        known = {thread.native_id for thread in threading.enumerate()} | {self._page.get(Word.THREAD)}
        for path in Path("/proc/self/task").glob("*/comm"):
            with contextlib.suppress(OSError):  # it has ended
                if int(path.parent.name) not in known and path.read_text().strip() not in OWN_NATIVE_THREADS:
                    return True
        return False


def offer_stack(descriptor: int) -> int:
    """Let a signal write the stack of the main thread to `descriptor`; returns its number, 0 if none is free.

    One that no program uses, as a rule, and none that this one does; the agent sends it only to a process that it ends.
    """
    for number in range(signal.SIGRTMAX, signal.SIGRTMIN, -1):
        if signal.getsignal(number) is signal.SIG_DFL:
            faulthandler.register(number, file=descriptor, all_threads=False)
            return number
    return 0


def examine(frames: Mapping[int, FrameType], thread: int) -> Finding:
    """What `thread` is at; `frames`: the innermost frame of every thread but the one that asks."""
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
    """Whether no way leads out of the loop that `frame` is in, and none of its instructions runs other code.

    Then nothing can end it: no call, no attribute of another thread's, no exception.
    """
    code, start = frame.f_code, frame.f_lasti
    if start < 0 or not _harmless(dis.opname[code.co_code[start]]):
        return False  # as a rule it is in a call
    return _has_no_way_out(code, start, {n for n, value in frame.f_locals.items() if type(value) in (int, float, bool)})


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
        operator = instruction.argrepr.removeprefix("bool(").removesuffix(")")  # as newer Pythons show a comparison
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
    """Whether user code waits for another thread, by a lock or what is made of one, for as long as it takes."""
    for outer in _outwards(frame):
        if outer.f_code is threading.Thread.start.__code__:
            return False  # for a thread that is about to begin, and has no frame yet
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
    if last.opname == "CALL" and (last.arg or done.pop().argval != "acquire"):
        return False
    attributes = []
    while done[-1].opname == "LOAD_ATTR":
        attributes.append(done.pop().argval)
    if not done[-1].opname.startswith(("LOAD_FAST", "LOAD_DEREF", "LOAD_GLOBAL", "LOAD_NAME")):
        return False
    value = {**frame.f_globals, **frame.f_locals}.get(done[-1].argval)
    for name in reversed(attributes):
        value = inspect.getattr_static(value, name, None)  # runs no code of the user's
    return isinstance(value, _LOCKS)


def _may_wake(frames: list[FrameType]) -> bool:
    """Whether one of these threads may run code of the user's, or is in a library whose locks it may hold."""
    grpc = 0
    for frame in frames:
        packages = {_package(outer) for outer in _outwards(frame)} - WAITING_ROOMS
        # None at all: a timer, or a thread in a call that has no frame, and that may be what is waited for.
        if not packages or not packages <= {"holdfast", "grpc", "tqdm"}:
            return True
        grpc += packages == {"grpc"}
    return grpc > OWN_GRPC_THREADS
