"""Shared test setup: one torch thread, Hypothesis settings, and a report of unexpectedly slow tests.

torch gets one thread, as it does under torchrun with several ranks on a host. Otherwise the ranks would compete for two
cores. Also, torch's results for low-precision dtypes depend on how threads split a tensor, so ZeRO-1 would correctly
reject some optimizers (runtime/parallel/zero1_check.py).

Property test examples have no deadline, because a busy machine would miss it, and are the same in every run.
HOLDFAST_LONG=20 gives every property test 20 times as many examples, different in each run. `make long-seeds` uses
this.
"""

import gc
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

os.environ.setdefault("OMP_NUM_THREADS", "1")  # before anything imports torch
os.environ.setdefault("HOLDFAST_REPORT", "0")  # a report takes 5 MB, and there are hundreds of jobs
# Tests fork data loader workers. Once a process has used gRPC, its fork handlers crash about one child in a hundred.
os.environ["GRPC_ENABLE_FORK_SUPPORT"] = "0"
os.environ["XDG_STATE_HOME"] = str(Path(__file__).parents[1] / "build" / "state")  # no secret in the real home
# Scripts that the tests start import `support` too.
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parent)]))

import pytest
from hypothesis import settings

# A run in the background or under nohup ignores these signals, and every process that the tests start would inherit
# that.
for number, handler in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, handler)

# A child that collects an earlier test's process group waits forever for the group's threads.
os.register_at_fork(after_in_child=gc.freeze)

SLOW_S: Final = 20.0
settings.register_profile("holdfast", deadline=None, derandomize=True)
settings.load_profile("holdfast")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add --sample, which `make test-long` uses to stay within its time budget."""
    text = "run every Nth parameter set of each test, counted from the last, where the costly variants usually are"
    parser.addoption("--sample", type=int, default=1, metavar="N", help=text)


def pytest_configure(config: pytest.Config) -> None:
    """Give each xdist worker its own session.

    Linux may share the CPU equally between sessions (`sched_autogroup_enabled`), and nearly every process of a job has
    one. Workers in a common session would run several times slower than the jobs that they have to keep up with.
    """
    if hasattr(config, "workerinput"):
        os.setsid()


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
        if item.path.parent.name == "multiprocess" or item.nodeid.endswith("_is_still_there[jobs]"):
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
    """Freeze objects left by earlier test files, as the fork server does, because each engine scans the heap for
    modules.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture
def host() -> Iterator[Any]:
    """A snapshot manager in its own process (support/protected.py)."""
    from support.protected import Host

    started = Host(0)
    try:
        started.start()
        yield started
    finally:
        started.kill()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip GPU tests if no GPU is available."""
    if item.get_closest_marker("gpu"):
        import torch

        if not torch.cuda.is_available():
            pytest.skip("needs a GPU")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Copy the reason of a `slow` marker into the test's report."""
    report: Any = yield
    report.user_properties += [("slow", marker.args[0]) for marker in item.iter_markers("slow")]
    return report


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """List the tests that take over 20 s without a `slow` marker, because they delay every change."""
    reports = [report for found in terminalreporter.stats.values() for report in found if hasattr(report, "duration")]
    slow = {
        report.nodeid: report.duration
        for report in reports
        if report.duration > SLOW_S and not any(name == "slow" for name, _ in report.user_properties)
    }
    for name, duration_s in slow.items():
        terminalreporter.write_line(f"over {SLOW_S:.0f} s without @pytest.mark.slow(reason): {duration_s:.0f} s {name}")
