"""Measures the processor time of each test file with its child processes, and starts the longest files first.

tests/durations.txt has the wall time of the longer files. It only sets the order; `--record-durations` updates it.
"""

import os
import random
from collections import Counter
from pathlib import Path

import pytest

from support import warm

DURATIONS = Path(__file__).parents[1] / "durations.txt"
RECORDED_S = 10


def used_s():
    return sum(os.times()[:4]) + sum(warm.USED_S)


def recorded():
    return {name: int(seconds) for seconds, name in map(str.split, DURATIONS.read_text().splitlines())}


def file_of(test):
    return test.nodeid.partition("::")[0]


class Costs:
    """A pytest plugin. Workers attach the times to their reports, and the controller adds them up."""

    def __init__(self):
        self._counted_s = 0.0
        self._processor_s = Counter()
        self._wall_s = Counter()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        if (seed := config.getoption("shuffle")) is not None:
            items.sort(key=lambda item: random.Random(f"{seed} {file_of(item)}").random())
        elif hasattr(config, "workerinput"):
            durations = recorded()
            items.sort(key=lambda item: -durations.get(file_of(item), 0))
        self._counted_s = used_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        report.processor_s = used_s() - self._counted_s
        self._counted_s += report.processor_s
        return report

    def pytest_runtest_logreport(self, report):
        self._processor_s[file_of(report)] += getattr(report, "processor_s", 0.0)
        self._wall_s[file_of(report)] += report.duration

    def pytest_terminal_summary(self, terminalreporter, config):
        if config.getoption("costs"):
            terminalreporter.section(f"{self._processor_s.total():.0f} s of processor time; by file, with wall time")
            for name, seconds in self._processor_s.most_common():
                terminalreporter.write_line(f"{seconds:7.1f} {self._wall_s[name]:7.1f} {name}")
        if config.getoption("record_durations"):
            durations = sorted((recorded() | dict(self._wall_s)).items())
            DURATIONS.write_text("".join(f"{time:.0f} {name}\n" for name, time in durations if time >= RECORDED_S))
