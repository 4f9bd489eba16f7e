"""Elastic jobs on three hosts: stop notices, lost hosts, protected scripts. Part of `make test-long`."""

from __future__ import annotations

import os
import re
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "benchmarks"), str(ROOT / "tests" / "helpers")]

import jobs  # noqa: E402
from host_losses import SCRIPT, compare, count, is_protected, steps_of  # noqa: E402
from hosts import HostJob, Hosts, start_job, wait_for  # noqa: E402

from holdfast.ckpt.saver.choose import committed_steps  # noqa: E402

STEPS, DEADLINE_S, GRACE_S = 120, 180.0, 40.0
OPTIONS = (
    "--host-lease",
    "15",
    "--lease-min",
    "10",
    "--checkpoint-grace",
    str(GRACE_S),
    "--rdzv-conf",
    "last_call_timeout=120",
)

pytestmark = [
    pytest.mark.skipif("HOLDFAST_LONG" not in os.environ, reason="three hosts start for each test: HOLDFAST_LONG"),
    pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}"),
    pytest.mark.slow("three hosts start"),
]


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    with Hosts(3) as hosts:
        yield hosts


@pytest.fixture(scope="module")
def alone(tmp_path_factory: pytest.TempPathFactory) -> jobs.Ended:
    return jobs.reference(tmp_path_factory.mktemp("alone"), SCRIPT, "--steps", str(STEPS))


def saving(hosts: Hosts) -> tuple[str, ...]:
    return ("--checkpoint-dir", str(hosts.folder / "saved"), "--checkpoint-every", "1000")


def begin(hosts: Hosts, *options: str) -> HostJob:
    """Steps are slow until the file `hurry` exists."""
    steps = ["--steps", str(STEPS), "--step-seconds", "0.2", "--hurry", str(hosts.folder / "hurry")]
    job = start_job(hosts, SCRIPT, steps, nnodes="1:3", options=[*OPTIONS, *saving(hosts), *options])
    wait_for(lambda: is_protected(job) and steps_of(job) >= 3, DEADLINE_S, "training under parity")
    return job


def events(job: HostJob, kind: str) -> list[dict[str, Any]]:
    return [event for event in job.events() if event["event"] == kind]


def test_hosts_with_a_stop_notice_hand_over_one_after_the_other_and_no_step_is_lost(
    hosts: Hosts, alone: jobs.Ended
) -> None:
    """First SIGTERM to the coordinator's host, then a file on another host."""
    job = begin(hosts, "--preemption-file", "preempted")
    job.processes[0].send_signal(signal.SIGTERM)
    ended = job.wait(GRACE_S, only={0})
    assert ended.code == 75, ended.err
    reached = max(map(int, re.findall(r"step (\d+)", ended.outs[0])))
    assert next(one for one in events(job, "formed") if len(one["members"]) == 2)["resume_step"] >= reached
    (job.folder / "host1" / "preempted").touch()
    assert job.wait(GRACE_S, only={1}).code == 75, job.tails()
    (hosts.folder / "hurry").touch()
    ended = job.wait(DEADLINE_S, only={2})
    assert ended.code == 0, ended.err
    assert compare(ended, alone) == []
    assert [one["state"] for one in events(job, "stop_notice")] == ["heard", "draining", "released"] * 2
    assert (count(job, "host_lost"), count(job, "recovery")) == (0, 0), ended.err
    assert list(committed_steps(hosts.folder / "saved")) == [STEPS]


@pytest.mark.parametrize("late", [False, True], ids=["at once", "during a handover"])
def test_sigterm_to_all_hosts_saves_the_last_step_within_the_grace(hosts: Hosts, late: bool) -> None:
    job = begin(hosts)
    step, began = steps_of(job), time.monotonic()
    for index, process in job.processes.items():
        process.send_signal(signal.SIGTERM)
        if late and not index:
            wait_for(lambda: count(job, "rank_retired"), GRACE_S, "the handover")
    ended = job.wait(GRACE_S)
    assert set(ended.codes.values()) == {75}, ended.err
    assert time.monotonic() - began < GRACE_S / 2, ended.err
    assert max(committed_steps(hosts.folder / "saved")) >= (step if late else steps_of(job))
