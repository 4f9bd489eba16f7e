"""Diagnose hangs from the training thread's stack, and dump that stack on request.

    training thread's frame ──▶ examine(), in the monitor thread ──▶ Finding ──▶ lease page ──▶ the agent decides
    signal from the agent   ──▶ faulthandler writes the stack after the lease page, even while the GIL is held

A timer cannot distinguish slow work from a hang, so only provable findings are reported. Any other activity is
Finding.NOTHING. Timeouts are the agent's concern.
"""

import dis
import faulthandler
import logging
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import CodeType, FrameType
from typing import Final

from holdfast.proto.lease import Finding, LeasePage, Word

log = logging.getLogger(__name__)

LOCATE_NS: Final = 1_000_000_000

DEBUGGERS: Final = frozenset({"bdb", "pydevd", "_pydevd_bundle", "debugpy", "code", "IPython"})
"""Packages whose presence on the stack indicates a prompt: pdb and its derivatives, IDEs and interactive shells."""

_HARMLESS: Final = ("NOP", "RESUME", "EXTENDED_ARG", "LOAD_CONST", "LOAD_SMALL_INT", "POP_TOP", "COPY", "SWAP")
_HARMLESS_KINDS: Final = ("LOAD_FAST", "STORE_FAST", "JUMP", "POP_JUMP", "NOT_TAKEN", "COMPARE_OP", "BINARY_OP")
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
            frame = sys._current_frames().get(self._thread)
            try:
                self._page.find(examine(frame), action)
                if now_ns >= self._locate_ns and frame is not None:
                    self._locate_ns = now_ns + LOCATE_NS
                    self._locate(frame, action)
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


def examine(frame: FrameType | None) -> Finding:
    """Diagnose the thread whose innermost frame this is."""
    if frame is None:
        return Finding.NOTHING
    if any(_package(outer) in DEBUGGERS for outer in _outwards(frame)):
        return Finding.DEBUGGED
    return Finding.ENDLESS if _endless(frame) else Finding.NOTHING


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
    numbers = {name for name, value in dict(frame.f_locals).items() if type(value) in (int, float, bool)}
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
