"""Measures the CPU time that Holdfast itself spends in a rank's steps, however long and noisy the steps are.

    hooks     the main thread's time from each call into Holdfast until it returns, or calls the training on
    threads   the rank's other threads, except for torch's own
    daemons   the job's other processes, except for the fork server and the standbys, whose imports occur once

Two profiled steps find the functions at which the main thread enters Holdfast, and the calls by which Holdfast wraps
a function that the script has marked with `training`. Only those are then timed, by the thread's CPU clock. Nothing is
subtracted, so the result includes about a microsecond of the instrument's for each entry.
"""

import contextlib
import functools
import inspect
import json
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import fmean, median
from types import CodeType, FrameType
from typing import Any

import psutil

import holdfast.proto
from holdfast.benchmarks.harness.lockstep import cpu_s

PROFILED_STEPS = 2
LEAD_STEPS = PROFILED_STEPS + 2
"""The steps before the measured ones. In the last two, Python specializes the instrumented code again."""
LARGEST = 8
REQUEST = "measured-steps.json"
STANDBYS = ("holdfast standby", "holdfast zygote", "agent.forkserver")
PACKAGES = ("runtime", "ckpt", "proto", "launcher")
_EVENTS = sys.monitoring.events
_BEGINS = (_EVENTS.PY_START, _EVENTS.PY_RESUME, _EVENTS.PY_THROW)
_ENDS = (_EVENTS.PY_RETURN, _EVENTS.PY_YIELD, _EVENTS.PY_UNWIND)
_GLOBAL = _EVENTS.PY_THROW | _EVENTS.PY_UNWIND
_TRAINING: set[CodeType] = set()


def training[Function: Callable[..., Any]](function: Function) -> Function:
    """Mark a function of the script. What leads from Holdfast to it is the training's time."""
    _TRAINING.add(function.__code__)
    return function


def is_holdfast(file: str, engine: Sequence[str] = ()) -> bool:
    """Whether a file is Holdfast's. Those that start with one of `engine` count as a library, like torch."""
    root = Path(holdfast.proto.__file__).resolve().parents[1]
    path = Path(file).resolve()
    name = str(path.relative_to(root)) if path.is_relative_to(root) else ""
    return name.startswith(PACKAGES) and not name.startswith(tuple(engine))


class Hooks:
    """Adds up the calling thread's CPU time in the files that `is_own` accepts. Call profile(), time() and stop()."""

    def __init__(self, is_own: Callable[[str], bool]) -> None:
        self.seconds = 0.0
        self.entries = 0
        self.parts_s = Counter[str]()
        """The seconds, by the call or the return with which they began."""
        self._part = ""
        self._is_own = functools.cache(is_own)
        self._entries: set[CodeType] = set()
        self._exits: set[tuple[CodeType, CodeType]] = set()  # the caller and the callee
        self._timed: set[CodeType] = set()
        self._stack = [False]  # whether the time in each timed call counts
        self._since_s = 0.0
        self._thread = threading.get_ident()
        self._tool = next(tool for tool in (4, 3, 2) if sys.monitoring.get_tool(tool) is None)

    def profile(self) -> None:
        sys.setprofile(self._note_call)

    def _note_call(self, frame: FrameType, event: str, _: object) -> None:
        if event != "call" or frame.f_back is None:
            return
        if self._is_own(frame.f_code.co_filename) and not self._is_own(frame.f_back.f_code.co_filename):
            self._entries.add(frame.f_code)
        if frame.f_code in _TRAINING:
            while (caller := frame.f_back) is not None:
                if self._is_own(caller.f_code.co_filename) and not self._is_own(frame.f_code.co_filename):
                    self._exits.add((caller.f_code, frame.f_code))
                frame = caller

    def time(self) -> None:
        sys.setprofile(None)
        self._timed = self._entries | {callee for _, callee in self._exits}
        sys.monitoring.use_tool_id(self._tool, "holdfast bench")
        for event in (*_BEGINS, *_ENDS):
            sys.monitoring.register_callback(self._tool, event, self._begin if event in _BEGINS else self._end)
        sys.monitoring.set_events(self._tool, _GLOBAL)
        for code in self._timed:
            sys.monitoring.set_local_events(self._tool, code, sum((*_BEGINS, *_ENDS)) & ~_GLOBAL)

    def stop(self) -> None:
        sys.monitoring.free_tool_id(self._tool)

    def _begin(self, code: CodeType, *_: object) -> None:
        if code not in self._timed or threading.get_ident() != self._thread:
            return
        before = self._stack[-1]
        counts = code in self._entries or (before and (sys._getframe(2).f_code, code) not in self._exits)
        self._stack.append(counts)
        if counts != before:
            self._switch(code, counts)

    def _end(self, code: CodeType, *_: object) -> None:
        is_timed = code in self._timed and threading.get_ident() == self._thread
        if is_timed and len(self._stack) > 1 and self._stack.pop() != self._stack[-1]:
            self._switch(code, self._stack[-1])

    def _switch(self, code: CodeType, counts: bool) -> None:
        if counts:
            self.entries += 1
            self._part = code.co_qualname if code in self._entries else f"after {code.co_qualname}"
            self._since_s = time.thread_time()
        else:
            seconds = time.thread_time() - self._since_s
            self.seconds += seconds
            self.parts_s[self._part] += seconds


class Meter:
    """In a rank, measures the steps that request() has named, and writes the result to a file for read()."""

    def __init__(self, engine: Sequence[str] = ()) -> None:
        from torch import optim  # The benchmark's own process needs no torch.

        training(optim.Adam._init_group)
        training(inspect.unwrap(optim.Optimizer.zero_grad))
        self._first = 0
        self._last = 0
        self._hooks = Hooks(functools.partial(is_holdfast, engine=engine))
        self._totals_s: list[float] = []
        self._before: dict[str, Any] = {}
        self._is_on = False

    @training
    def step_ended(self, step: int) -> None:
        if not self._last and os.path.exists(REQUEST):
            self._first, self._last = json.loads(Path(REQUEST).read_text())
        if step == self._first - LEAD_STEPS:
            self._is_on = True
            self._hooks.profile()
        if not self._is_on:
            return
        if step == self._first - LEAD_STEPS + PROFILED_STEPS:
            self._hooks.time()
        if step == self._first:
            self._hooks.parts_s.clear()
            self._before = self._read_clocks()
        if step >= self._first:
            self._totals_s.append(self._hooks.seconds)
        if step == self._last:
            self._is_on = False
            self._hooks.stop()
            found = {"pid": os.getpid(), "totals_s": self._totals_s, "clocks": [self._before, self._read_clocks()]}
            found["largest"] = self._hooks.parts_s.most_common(LARGEST)
            Path(f"{os.getpid()}.tmp").write_text(json.dumps(found))
            Path(f"{os.getpid()}.tmp").rename(f"cpu-{os.environ['RANK']}.json")

    def _read_clocks(self) -> dict[str, Any]:
        return {"s": time.monotonic(), "entries": self._hooks.entries, "threads": _threads(), "daemons": _processes()}


def _threads() -> dict[str, float]:
    found = {}
    for task in Path("/proc/self/task").iterdir():
        with contextlib.suppress(OSError):
            name = (task / "comm").read_text()
            if int(task.name) != os.getpid() and not name.startswith(("pt_", "gloo")):
                found[task.name] = time.clock_gettime(~int(task.name) << 3 | 6)
    return found


def _processes() -> dict[str, float]:
    """The launcher is the oldest ancestor in the job's working directory."""
    launcher = psutil.Process()
    with contextlib.suppress(psutil.AccessDenied):
        while (parent := launcher.parent()) is not None and parent.cwd() == os.getcwd():
            launcher = parent
    found = {}
    for process in (launcher, *launcher.children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            if not any(word in " ".join(process.cmdline()) for word in STANDBYS):
                found[str(process.pid)] = cpu_s([process])
    return found


def request(folder: Path, first: int, last: int) -> None:
    """Have a job measure the steps after `first` up to `last`. It must not have reached `first - LEAD_STEPS`."""
    (folder / "request.tmp").write_text(json.dumps([first, last]))
    (folder / "request.tmp").rename(folder / REQUEST)


def read(folder: Path, ranks: int) -> dict[str, Any]:
    """The milliseconds of a step, as means over the ranks, which share the daemons. Empty except once, at the end."""
    reports = [json.loads(path.read_text()) for path in folder.glob("cpu-*.json")]
    if len(reports) < ranks:
        return {}
    for path in (folder / REQUEST, *folder.glob("cpu-*.json")):  # A later process may repeat those steps.
        path.unlink()
    steps = len(reports[0]["totals_s"]) - 1
    pids = {str(report["pid"]) for report in reports}

    def used_s(report: dict[str, Any], kind: str) -> float:
        before, after = (clocks[kind] for clocks in report["clocks"])
        return sum(after[name] - before[name] for name in (before.keys() & after.keys()) - pids)

    hooks_s = [report["totals_s"][step + 1] - report["totals_s"][step] for report in reports for step in range(steps)]
    before, after = reports[0]["clocks"]
    parts_s = {
        "hooks_ms": fmean(hooks_s),
        "threads_ms": fmean(used_s(report, "threads") for report in reports) / steps,
        "daemons_ms": used_s(reports[0], "daemons") / steps / ranks,
    }
    seconds = {"step_ms": (after["s"] - before["s"]) / steps, **parts_s, "total_ms": sum(parts_s.values())}
    seconds["median_hooks_ms"] = median(hooks_s)
    entries = round((after["entries"] - before["entries"]) / steps)
    largest = {name: round(1e3 * part_s / steps, 3) for name, part_s in reports[0]["largest"]}
    return {name: round(1e3 * value, 3) for name, value in seconds.items()} | {"entries": entries, "raw": largest}
