"""For all tests: one thread, more examples on demand, and a word on those that take long without a reason.

torch gets one thread, as torchrun gives each of several ranks on a host. Two cores would be fought for else; and what
torch computes on narrow types depends on where threads split a tensor, so that ZeRO-1 rightly refuses some optimizers
there (runtime/parallel/zero1_check.py).

Examples of a property test have no time limit of their own, which a busy machine would break, and are the same each
time. HOLDFAST_LONG=20 gives every property test 20 times the examples, new ones each time; `make long-seeds` does.
"""

import gc
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

os.environ.setdefault("OMP_NUM_THREADS", "1")  # before anything imports torch
os.environ.setdefault("HOLDFAST_REPORT", "0")  # 5 MB for each of hundreds of jobs
# Scripts that the tests start import `support` too.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parent)]))

import pytest
from hypothesis import settings

# Whoever started us in the background, or under nohup, had us ignore these, and so all that the tests start.
for number, handler in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, handler)

SLOW_S: Final = 20.0
settings.register_profile("holdfast", deadline=None, derandomize=True)
settings.load_profile("holdfast")


def pytest_addoption(parser: pytest.Parser) -> None:
    """--sample, with which `make test-long` fits its time."""
    text = "run every Nth parameter set of each test, counted from the last, where the costly variants usually are"
    parser.addoption("--sample", type=int, default=1, metavar="N", help=text)


def _sample(config: pytest.Config, items: list[pytest.Item]) -> None:
    variants: dict[str, list[pytest.Item]] = {}
    for item in items:
        variants.setdefault(item.nodeid.partition("[")[0], []).append(item)
    chosen = {item for found in variants.values() for item in found[:: -config.getoption("sample")]}
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]


@pytest.hookimpl(tryfirst=True)  # before -m selects by marker
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the multi-process tests, apply --sample, and multiply the examples of property tests."""
    for item in items:
        if item.path.parent.name == "multiprocess":
            item.add_marker("job")
    _sample(config, items)
    factor = int(os.environ.get("HOLDFAST_LONG", "1"))
    for item in items if factor > 1 else []:
        test: Any = getattr(item, "obj", None)
        given = getattr(test, "_hypothesis_internal_use_settings", None)
        if given is not None:
            more = settings(given, max_examples=factor * given.max_examples, derandomize=False)
            test._hypothesis_internal_use_settings = more


@pytest.fixture(autouse=True, scope="module")
def small_heap() -> None:
    """Hide what earlier files left from the collector, as a zygote does: each engine scans the heap for modules."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def host() -> Iterator[Any]:
    """A snapshot manager, as a process of its own (support/protected.py)."""
    from support.protected import Host

    started = Host(0)
    try:
        started.start()
        yield started
    finally:
        started.kill()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip what needs a GPU where there is none."""
    if item.get_closest_marker("gpu"):
        import torch

        if not torch.cuda.is_available():
            pytest.skip("needs a GPU")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Mark reports of tests that say why they take long."""
    report: Any = yield
    report.user_properties += [("slow", marker.args[0]) for marker in item.iter_markers("slow")]
    return report


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Name the tests that take over 20 s and do not say why: each is paid by everybody, for every change."""
    reports = [report for found in terminalreporter.stats.values() for report in found if hasattr(report, "duration")]
    slow = {
        report.nodeid: report.duration
        for report in reports
        if report.duration > SLOW_S and not any(name == "slow" for name, _ in report.user_properties)
    }
    for name, duration_s in slow.items():
        terminalreporter.write_line(f"over {SLOW_S:.0f} s without @pytest.mark.slow(reason): {duration_s:.0f} s {name}")
