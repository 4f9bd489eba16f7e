"""Measures the processor time of each test file with its child processes, and starts the costliest files first.

`--record-costs` updates the entry (budget.py) of each file that has passed with exactly the tests that CI runs.
"""

import os
import random
import statistics
import subprocess
import sys
import time
from collections import Counter

import pytest

from support import budget, reference_job, warm
from support.variants import LONG

REFERENCE_EVERY_S = 60
"""A shared machine changes its speed, so the reference job is repeated throughout a run."""
REFERENCE_RUNS_MIN = 3


def used_s():
    return sum(os.times()[:4]) + sum(warm.USED_S)


def file_of(test):
    return test.nodeid.partition("::")[0]


def time_reference_job():
    """Its processor time, without the variables that tune the tests or load the mock GPUs."""
    environment = {"LD_LIBRARY_PATH": os.environ.get("LD_LIBRARY_PATH", "")}
    before_s = used_s()
    subprocess.run([sys.executable, "-I", "-S", reference_job.__file__], env=environment, check=True)
    return used_s() - before_s


def files_given_in_part(config):
    """The files of which the command line names other tests than CI does."""
    given = {os.path.relpath(config.invocation_params.dir / argument, config.rootpath) for argument in config.args}
    different = given ^ set(budget.ci_arguments(config.rootpath))
    return {argument.partition("::")[0] for argument in different if "::" in argument}


class Costs:
    """A pytest plugin. Workers attach the times to their reports, and the controller adds them up."""

    def __init__(self, config, is_expected_skip):
        self._is_recording = config.getoption("record_costs")
        if self._is_recording and (LONG or config.getoption("fault") or config.getoption("lf", False)):
            raise pytest.UsageError("--record-costs measures what CI runs: omit HOLDFAST_LONG, --fault and --lf")
        self._is_reporting = (self._is_recording or config.getoption("costs")) and not hasattr(config, "workerinput")
        self._is_expected_skip = is_expected_skip
        self._recorded = {}
        self._counted_s = 0.0
        self._processor_s = Counter()
        self._wall_s = Counter()
        self._reference_s = []
        self._reference_due = 0.0
        self._tests_in_ci = {}
        self._tests_run = Counter()
        self._failed_files = set()

    def pytest_itemcollected(self, item):
        if not item.get_closest_marker("long"):
            self._tests_in_ci[file_of(item)] = self._tests_in_ci.get(file_of(item), 0) + 1

    def pytest_collectreport(self, report):
        if report.nodeid.endswith(".py"):
            self._tests_in_ci.setdefault(report.nodeid, 0)
            self._note_outcome(report)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        """All workers need the same order, although another part of CI may record its costs while they collect."""
        node.workerinput["costs"] = self._recorded

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_setupnodes(self, config):
        self._recorded = budget.recorded(config.rootpath)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        if hasattr(config, "workerinput"):
            config.workeroutput["tests_in_ci"] = self._tests_in_ci
            items.sort(key=lambda item: -config.workerinput["costs"].get(file_of(item), 0))
        if (seed := config.getoption("shuffle")) is not None:
            items.sort(key=lambda item: random.Random(f"{seed} {file_of(item)}").random())
        self._counted_s = used_s()

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node, error):
        if error is None:
            self._tests_in_ci.update(node.workeroutput.get("tests_in_ci", {}))

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        report.processor_s = used_s() - self._counted_s
        self._counted_s += report.processor_s
        return report

    def pytest_runtest_logreport(self, report):
        self._processor_s[file_of(report)] += getattr(report, "processor_s", 0.0)
        self._wall_s[file_of(report)] += report.duration
        self._note_outcome(report)
        if report.when == "call" or (report.when == "setup" and report.skipped):
            self._tests_run[file_of(report)] += 1
        if self._is_reporting and report.when == "teardown" and time.monotonic() > self._reference_due:
            self._run_reference()

    def _note_outcome(self, report):
        is_skipped = report.skipped and not hasattr(report, "wasxfail")
        if report.failed or (is_skipped and not self._is_expected_skip(report.longrepr[2])):
            self._failed_files.add(file_of(report))

    def _run_reference(self):
        self._reference_s.append(time_reference_job())
        self._counted_s += self._reference_s[-1]
        self._reference_due = time.monotonic() + REFERENCE_EVERY_S

    def _complete_files(self, config):
        files = {name for name, count in self._tests_in_ci.items() if self._tests_run[name] == count}
        if "HOLDFAST_INTEROP_QUICK" not in os.environ:
            files = {name for name in files if not name.startswith("tests/interop/")}
        return (files & budget.ci_files(config.rootpath)) - self._failed_files - files_given_in_part(config)

    def pytest_terminal_summary(self, terminalreporter, config):
        if not self._is_reporting:
            return
        while len(self._reference_s) < REFERENCE_RUNS_MIN:
            self._run_reference()
        unit_s = statistics.mean(self._reference_s)
        total_s = self._processor_s.total()
        write = terminalreporter.write_line
        terminalreporter.section(f"{total_s:.0f} s of processor time; by file, with wall time")
        for name, seconds in self._processor_s.most_common():
            write(f"{seconds:7.1f} {self._wall_s[name]:7.1f} {name}")
        write(f"reference job: {unit_s:.3f} s (mean of {len(self._reference_s)}); total cost: {total_s / unit_s:.0f}")
        if self._is_recording:
            complete = self._complete_files(config)
            budget.record(config.rootpath, {name: self._processor_s[name] / unit_s for name in complete})
            write(f"entries recorded in {budget.TABLE}: {len(complete)}")
            for name in sorted(self._processor_s.keys() - complete):
                write(f"not recorded, because it did not pass with exactly CI's tests: {name}")
