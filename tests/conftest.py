"""Shared test setup: one torch thread, Hypothesis settings, long tests, and reports of slow tests and unexpected skips.

torch gets one thread, as it does under torchrun with several ranks on a host. Otherwise the ranks would compete for two
cores. Also, torch's results for low-precision dtypes depend on how threads split a tensor, so ZeRO-1 would correctly
reject some optimizers (runtime/trainer/parallel/zero1_check.py).

Property test examples have no deadline, because a busy machine would miss it. By default, a property test runs a tenth
of its examples, the same in every run. HOLDFAST_LONG=1 runs all of them. HOLDFAST_LONG=20 runs 20 times as many,
different in each run, as `make long-seeds` does.

Tests marked `long` are deselected unless HOLDFAST_LONG is set. `make long-variants` runs them.
"""

import gc
import multiprocessing
import os
import re
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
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

from holdfast.runtime.base.repeat.patches import search_in_advance

from support import fault_table
from support.costs import Costs, file_of
from support.variants import LONG, scaled

# Workers of the default start method could not import a test's classes. test_default_workers.py covers it with jobs.
multiprocessing.set_start_method("fork", force=True)

# A run in the background or under nohup ignores these signals, and every process that the tests start would inherit
# that.
for number, handler in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, handler)

# A child that collects an earlier test's process group waits forever for the group's threads.
os.register_at_fork(after_in_child=gc.freeze)

SLOW_S: Final = 20.0
EXPECTED_SKIPS: Final = (
    # Hardware.
    r"needs (a GPU|\d+ GPUs)",
    r"the mock GPUs compute with the CPU's kernels",
    # Features of the kernel that no package provides.
    r"no netem",
    r"this machine has no IPv6",
    r"this file system has only the page cache",
    # The extra `gs` is not among the development tools.
    r"could not import 'gcsfs'",
    # `make test-long` runs these.
    r"HOLDFAST_LONG",
)
"""Patterns for the reasons that --strict-skips accepts. A tool that CI can install does not belong here."""
settings.register_profile("holdfast", deadline=None, derandomize=True)
settings.load_profile("holdfast")


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the options for CI, and --sample, which `make test-long` uses to stay within its time budget."""
    parser.addoption("--strict-skips", action="store_true", help="fail if a test is skipped for an unexpected reason")
    text = "run every Nth parameter set of each test, counted from the last, where the costly variants usually are"
    parser.addoption("--sample", type=int, default=1, metavar="N", help=text)
    parser.addoption("--costs", action="store_true", help="print the processor time of each file, with its children")
    parser.addoption(
        "--record-costs", action="store_true", help="update tests/costs.txt for the files that run in full"
    )
    text = "run only `make test`, the fault table, compatibility, and these files, which are separated by commas"
    parser.addoption("--quick", metavar="FILES", help=text)
    parser.addoption("--fault", metavar="NAME", help="inject only this fault of each scenario (support/scenarios.py)")
    parser.addoption("--shuffle", metavar="SEED", help="run the files in a random order, instead of longest first")


def pytest_configure(config: pytest.Config) -> None:
    """Give each xdist worker its own session.

    Linux may share the CPU equally between sessions (`sched_autogroup_enabled`), and nearly every process of a job has
    one. Workers in a common session would run several times slower than the jobs that they have to keep up with.
    """
    config.pluginmanager.register(Costs(config, _is_expected_skip))
    if hasattr(config, "workerinput"):
        os.setsid()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Do not search the growing heap for garbage again and again while torch and the tests are imported."""
    gc.disable()
    try:
        return (yield)
    finally:
        search_in_advance()  # as in the fork server, for the tests that fork and then patch
        gc.freeze()
        gc.enable()


def _sample(config: pytest.Config, items: list[pytest.Item]) -> None:
    variants: dict[str, list[pytest.Item]] = {}
    for item in items:
        variants.setdefault(item.nodeid.partition("[")[0], []).append(item)
    chosen = {item for found in variants.values() for item in found[:: -config.getoption("sample")]}
    _keep(config, items, chosen)


def _quick_tests(items: list[pytest.Item], changed_files: list[str]) -> Iterator[pytest.Item]:
    faults = fault_table.named_tests()
    for item in items:
        is_main = not item.get_closest_marker("job") and item.path.parent.name != "project"
        is_named = item.get_closest_marker("smoke") or item.nodeid.partition("[")[0] in faults
        if is_main or is_named or item.path.parent.name == "compatibility" or file_of(item) in changed_files:
            yield item


def _keep(config: pytest.Config, items: list[pytest.Item], chosen: set[pytest.Item]) -> None:
    config.hook.pytest_deselected(items=[item for item in items if item not in chosen])
    items[:] = [item for item in items if item in chosen]


@pytest.hookimpl(tryfirst=True)  # before -m selects by marker
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the job tests, drop the long ones, apply --quick and --sample, and scale the examples of property tests."""
    for item in items:
        starts_a_server = "s3" in getattr(item, "fixturenames", ())
        if starts_a_server or item.path.parent.name == "multiprocess" or item.nodeid.endswith("_is_still_there[jobs]"):
            item.add_marker("job")
    if not LONG:
        _keep(config, items, {item for item in items if not item.get_closest_marker("long")})
    if (changed := config.getoption("quick")) is not None:
        _keep(config, items, set(_quick_tests(items, changed.split(","))))
    _sample(config, items)
    # The parameter sets of a test share one function, which must be scaled only once.
    for test in {getattr(item, "obj", None) for item in items}:
        if (given := getattr(test, "_hypothesis_internal_use_settings", None)) is not None:
            test._hypothesis_internal_use_settings = scaled(given)


@pytest.fixture(autouse=True, scope="module")
def small_heap() -> None:
    """Freeze objects left by earlier test files, as the fork server does, because each engine scans the heap for
    modules.
    """
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def rare_collections(request: pytest.FixtureRequest) -> Iterator[None]:
    """The simulator and the parsed source have millions of small objects, and none that owns a resource."""
    usual = gc.get_threshold()
    if request.path.parent.name in ("sim", "project"):
        gc.set_threshold(100_000)
    yield
    gc.set_threshold(*usual)


def _restored_environment() -> Iterator[None]:
    """Code that runs in the worker, such as the launcher's main(), sets variables that later jobs would inherit."""
    before = dict(os.environ)
    yield
    for name in os.environ.keys() - before.keys():
        del os.environ[name]
    os.environ.update(before.items() - os.environ.items())


@pytest.fixture(autouse=True, scope="module")
def environment_of_file() -> Iterator[None]:
    yield from _restored_environment()


@pytest.fixture(autouse=True)
def own_environment() -> Iterator[None]:
    yield from _restored_environment()
    if sealing := sys.modules.get("holdfast.runtime.base.state.sealing"):  # protect() names its folder there
        sealing.use_keys(token="", folder="", resumed="")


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


@pytest.fixture
def free_port() -> Iterator[Callable[[], int]]:
    """Each port stays bound without listening, so that only a server that asks for its number can get it."""
    with ExitStack() as stack:

        def reserve() -> int:
            reserved = stack.enter_context(socket.socket())
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            return reserved.getsockname()[1]

        yield reserve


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


def _is_expected_skip(reason: str) -> bool:
    return bool(re.search("|".join(EXPECTED_SKIPS), reason))


def _unexpected_skips(config: pytest.Config) -> list[str]:
    """With --strict-skips, a line for each skipped test or file whose reason is not in EXPECTED_SKIPS."""
    if not config.getoption("strict_skips") or hasattr(config, "workerinput"):
        return []
    reporter: Any = config.pluginmanager.get_plugin("terminalreporter")
    reasons = {report.nodeid: report.longrepr[2] for report in reporter.stats.get("skipped", [])}
    return [f"{name}: {reason}" for name, reason in reasons.items() if not _is_expected_skip(reason)]


def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail a run in which a missing tool kept tests from running."""
    if session.exitstatus == pytest.ExitCode.OK and _unexpected_skips(session.config):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """List the unexpected skips, and the tests that take over 20 s without a `slow` marker."""
    for line in _unexpected_skips(terminalreporter.config):
        terminalreporter.write_line(f"unexpected skip (see EXPECTED_SKIPS in tests/conftest.py): {line}", red=True)
    reports = [report for found in terminalreporter.stats.values() for report in found if hasattr(report, "duration")]
    slow = {
        report.nodeid: report.duration
        for report in reports
        if report.duration > SLOW_S and not any(name == "slow" for name, _ in report.user_properties)
    }
    for name, duration_s in slow.items():
        terminalreporter.write_line(f"over {SLOW_S:.0f} s without @pytest.mark.slow(reason): {duration_s:.0f} s {name}")
