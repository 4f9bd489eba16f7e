"""Runs tests/gpu side by side until a deadline, and reports each test as it ends.

    run_tests() ──starts──▶ pytest, with this module as a plugin ──xdist──▶ workers ──▶ jobs
         ▲──────────────────── a pipe: one JSON line for each change of a test's state

tests/gpu/conftest.py puts the most valuable tests first. pytest is not a dependency of Holdfast, so it is not imported.
"""

import contextlib
import json
import os
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import psutil

TESTS: Final = "tests/gpu"
TEXT_CHARACTERS: Final = 3000
CORES_PER_WORKER: Final = 2
"""Most jobs have two ranks, and a rank that waits for its GPU keeps a core busy."""
MARK: Final = "GPU_SUITE_RUN"
"""Environment variable: identifies the processes of a run, most of which have a session of their own."""
EXIT_S: Final = 10.0


def run_tests(
    checkout: Path,
    *,
    selection: str,
    deadline_s: float,
    record: Callable[[dict[str, Any]], None],
    workers: int | None = None,
) -> None:
    """Run the GPU tests of a checkout. No process that they start outlives the call.

    Args:
        checkout: The repository's root.
        selection: An expression for pytest's `-k`. An empty one selects all tests.
        deadline_s: The tests that have not ended this long after the call are "unfinished".
        record: Receives the "test", "outcome", "s" and "text" of each test as it ends. The outcome is "passed",
            "failed", "skipped" or "unfinished". A file that cannot be collected has failed, and so has "tests/gpu"
            if pytest itself fails or selects nothing.
        workers: How many tests run at a time. By default, it follows from the usable cores.
    """
    deadline = time.monotonic() + deadline_s
    workers = workers or max(1, (os.process_cpu_count() or 1) // CORES_PER_WORKER)
    pending: dict[str, float | None] = {}  # when each has started
    reading, writing = os.pipe()
    with open(reading, "rb", buffering=0), tempfile.NamedTemporaryFile() as output:
        command = [sys.executable, "-m", "pytest", "-q", "-p", __name__, f"--report-to={writing}", "-k", selection]
        command += [f"--numprocesses={workers}", "--dist=load", "--maxschedchunk=1"]
        command += ["--continue-on-collection-errors", TESTS]
        environment = {"OMP_NUM_THREADS": "1", **os.environ, "PYTHONSAFEPATH": "1", MARK: output.name}
        with open(writing, "wb"):
            process = subprocess.Popen(
                command,
                cwd=checkout,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[writing],
            )
        code = None
        try:
            has_tests = _follow(_messages(reading, deadline), pending, record)
            with contextlib.suppress(subprocess.TimeoutExpired):
                code = process.wait(max(0.0, deadline - time.monotonic()))
            ended = time.monotonic()
        finally:
            _kill_marked(output.name)
            process.kill()
            process.wait()
        printed = Path(output.name).read_text(errors="replace")[-TEXT_CHARACTERS:]
    for test, started in pending.items():
        if started is None:
            record(_result(test, "unfinished", text="not started"))
        else:
            record(_result(test, "unfinished", ended - started, "still running"))
    if not has_tests or code not in (None, 0, 1):
        record(_result(TESTS, "unfinished" if code is None else "failed", text=printed))


def _result(test: str, outcome: str, seconds: float = 0.0, text: str = "") -> dict[str, Any]:
    return {"test": test, "outcome": outcome, "s": round(seconds, 2), "text": text[-TEXT_CHARACTERS:]}


def _messages(pipe: int, deadline: float) -> Iterator[dict[str, Any]]:
    """The plugin's messages, until pytest has exited or the deadline has passed."""
    partial = b""
    poller = select.poll()
    poller.register(pipe, select.POLLIN)
    while poller.poll(1000 * max(0.0, deadline - time.monotonic())):
        if not (data := os.read(pipe, 1 << 16)):
            return
        *lines, partial = (partial + data).split(b"\n")
        yield from map(json.loads, lines)


def _follow(
    messages: Iterator[dict[str, Any]], pending: dict[str, float | None], record: Callable[[dict[str, Any]], None]
) -> bool:
    """Record the results, and keep the other tests in `pending`. Returns whether there was any message."""
    has_tests = False
    for message in messages:
        has_tests = True
        if "collected" in message:
            pending[message["collected"]] = None
        elif "started" in message:
            pending[message["started"]] = time.monotonic()
        else:
            pending.pop(message["test"], None)
            record(message)
    return has_tests


def _kill_marked(mark: str) -> None:
    """Kill a run's processes and their descendants. All are stopped first, so that none replaces another."""
    stopped: set[psutil.Process] = set()
    while found := _marked(mark) - stopped:
        for process in found:
            with contextlib.suppress(psutil.Error):
                process.suspend()
        stopped |= found
    for process in stopped:
        with contextlib.suppress(psutil.Error):
            process.kill()
    deadline = time.monotonic() + EXIT_S
    while any(map(_is_alive, stopped)) and time.monotonic() < deadline:  # They hold GPU memory until then.
        time.sleep(0.05)


def _marked(mark: str) -> set[psutil.Process]:
    found: set[psutil.Process] = set()
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error):
            if process not in found and process.environ().get(MARK) == mark:
                found |= {process, *process.children(recursive=True)}
    return found


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and (process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
    except psutil.Error:
        return False


# ---- the plugin --------------------------------------------------------------------------------------


def pytest_addoption(parser: Any) -> None:
    """Add the option that names the pipe."""
    parser.addoption("--report-to", type=int, metavar="DESCRIPTOR", help="write each test's state there as JSON")


def pytest_configure(config: Any) -> None:
    """Report from xdist's controller, which receives the reports of all workers."""
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Reporter(config.getoption("report_to")))


class _Reporter:
    """Combines the reports of a test's setup, call and teardown into one result."""

    def __init__(self, pipe: int) -> None:
        self._pipe = pipe
        self._has_collected = False
        self._reports: dict[str, list[Any]] = {}

    def pytest_collectreport(self, report: Any) -> None:
        if not report.passed:
            self._send_result([report])

    def pytest_xdist_node_collection_finished(self, ids: Sequence[str]) -> None:
        if not self._has_collected:
            self._has_collected = True
            for test in ids:
                self._send({"collected": test})

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._send({"started": nodeid})

    def pytest_runtest_logreport(self, report: Any) -> None:
        self._reports.setdefault(report.nodeid, []).append(report)
        if report.when not in ("setup", "call"):  # The report of a crashed worker names no phase.
            self._send_result(self._reports.pop(report.nodeid))

    def _send_result(self, reports: Sequence[Any]) -> None:
        test = reports[0].nodeid
        seconds = sum(getattr(report, "duration", 0.0) for report in reports)
        if failed := [report for report in reports if report.failed]:
            self._send(_result(test, "failed", seconds, failed[0].longreprtext))
        elif skipped := [report for report in reports if report.skipped]:
            reason = skipped[0].wasxfail if hasattr(skipped[0], "wasxfail") else skipped[0].longrepr[2]
            self._send(_result(test, "skipped", seconds, reason.removeprefix("Skipped: ")))
        else:
            self._send(_result(test, "passed", seconds))

    def _send(self, message: dict[str, Any]) -> None:
        with open(self._pipe, "w", closefd=False) as pipe:
            print(json.dumps(message), file=pipe)
