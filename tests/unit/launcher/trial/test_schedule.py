"""Schedules, traces, invariants and arguments of `holdfast chaos`, and its preloaded library in one small process."""

import errno
import json
import os
import shutil
import statistics
import subprocess
import sys
import time
from dataclasses import asdict
from itertools import accumulate, islice
from pathlib import Path
from typing import Any

import pytest

from holdfast.launcher.cli import main
from holdfast.launcher.cli.chaos import choose_kinds
from holdfast.launcher.trial.faults.inject import FaultOutcome, aimed
from holdfast.launcher.trial.faults.preload import FaultPage, build_library
from holdfast.launcher.trial.faults.schedule import KINDS, FaultMix, PlannedFault, plan_faults, read_trace
from holdfast.launcher.trial.invariants import broken_in_record, diagnoses, misdiagnosed, span_percentiles
from holdfast.launcher.trial.live_job import JobUnderTest
from holdfast.proto.errors import ConfigError


def planned(count: int, seed: int = 0, **mix: Any) -> list[PlannedFault]:
    return list(islice(plan_faults(seed, FaultMix(**mix), ranks=16, hosts=5), count))


def test_a_seed_is_reproducible_and_covers_every_kind_before_repeating_one() -> None:
    assert planned(50, kinds=KINDS) == planned(50, kinds=KINDS) != planned(50, 1, kinds=KINDS)
    assert {fault.kind for fault in planned(len(KINDS), kinds=KINDS)} == set(KINDS)


def test_intervals_by_mtbf_are_exponential() -> None:
    waits = [fault.wait_s for fault in planned(4000, mean_s=10.0, poisson=True)]
    assert (statistics.mean(waits), statistics.stdev(waits)) == pytest.approx((10, 10), rel=0.06)


def test_bursts_hit_several_targets_and_entire_racks_fail_together() -> None:
    assert {len(fault.targets) for fault in planned(60, burst=3)} == {1, 2, 3}
    assert {fault.targets for fault in planned(60, kinds=["power-off"], rack_size=2)} == {(0, 1), (2, 3), (4,)}


def test_a_report_replays_as_a_trace() -> None:
    faults = planned(40, kinds=KINDS, burst=2)
    times = accumulate(fault.wait_s for fault in faults)
    report = {"faults": [asdict(FaultOutcome(fault, at, 0)) for fault, at in zip(faults, times, strict=True)]}
    assert read_trace(json.dumps(report, indent=1), hold_s=1.0) == faults


def test_csv_and_an_event_record_with_a_torn_line_are_traces() -> None:
    wanted = [PlannedFault(1.0, "kill", (1, 3), 5.0), PlannedFault(2.0, "power-off", (2,), 5.0)]
    assert read_trace("seconds,kind,target\n30, power-off, 2\n10,kill,3\n10,kill,1", hold_s=5.0, speedup=10) == wanted
    events = [{"event": "formed", "time": 50}, *({"event": "rank_lost", "time": 51, "rank": rank} for rank in (1, 3))]
    events.append({"event": "host_lost", "time": 53, "host": 2, "reason": "host b lost: silent for 6.0 s"})
    assert read_trace("\n".join([*map(json.dumps, events), '{"eve']), hold_s=5.0) == wanted


@pytest.mark.parametrize("text", ["", "1,kill", "1,melt,0", "nan,kill,0", "1,kill,-1", "{", '{"faults": [3]}'])
def test_a_bad_trace_is_refused(text: str) -> None:
    with pytest.raises(ConfigError):
        read_trace(text, hold_s=1.0)


def test_a_missing_target_maps_to_the_next_existing_one() -> None:
    status = {"ranks": [{"rank": rank, "alive": rank != 1} for rank in range(4)]}
    assert aimed(PlannedFault(0, "kill", (1, 7)), status, 2).targets == (2, 3)
    assert aimed(PlannedFault(0, "partition", (5,)), status, 2).targets == (1,)


FORMED = {"event": "formed", "solo": False, "generation": 2, "members": {"0": 1}}
RECOVERY = {"event": "recovery", "generation": 2, "resume_step": 4, "first_step": 5, "exact": True, "sources": {}}


@pytest.mark.parametrize(
    ("event", "said"),
    [
        (FORMED, "formed after"),
        (FORMED | {"generation": 3, "members": {"0": 0}}, "had been replaced"),
        (RECOVERY | {"first_step": 4}, "applied step 4 again"),
        (RECOVERY | {"sources": {"stale": {}}}, "marked exact"),
    ],
)
def test_each_violation_in_a_record_is_found(event: dict[str, Any], said: str) -> None:
    (line,) = broken_in_record([FORMED, RECOVERY, event])
    assert said in line


def test_percentiles_are_by_nearest_rank() -> None:
    spans = ("detect_ms", "reform_ms", "restore_ms", "resume_ms", "total_ms")
    events = [RECOVERY | dict.fromkeys(spans, ms) for ms in range(200, 0, -1)]
    assert span_percentiles(events)["reform"] == {"p50": 100, "p99": 198, "worst": 200}


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("--kinds melt", "unknown fault kind"),
        ("--kinds partition", "needs --hosts"),
        ("--kinds disk-full", "--checkpoint-dir"),
        ("--kinds storage-pause", "needs --storage"),
        ("--storage run", "without a storage-pause fault"),
        ("--every 1s --mtbf 1s", "not allowed with"),
        ("--mtbf nan", "a time such as"),
        ("--trace /no/such", "No such file"),
        ("--reference /dev/null", "is not a report"),
        ("--json /no/such/file", "writable folder"),
    ],
)
def test_bad_arguments_are_one_line(words: str, said: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["chaos", *words.split(), "--", "holdfast", "run", "train.py"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line


PROBE = """
import os, sys, time
from holdfast.proto.linux import memory_file
os.write(memory_file("memory"), b"spared")
began = time.monotonic()
try:
    os.write(os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT), b"refused")
except OSError as error:
    print(error.errno, time.monotonic() - began, time.time())
"""


@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
def test_disk_and_clock_faults_affect_only_processes_that_preload_the_library(tmp_path: Path) -> None:
    page, before = FaultPage(build_library(tmp_path), 0), time.time()
    page["disk-full"], page["slow-disk"], page["clock-step"] = 1, 100_000, -3600
    command = [sys.executable, "-B", "-c", PROBE, tmp_path / "file"]
    code, took_s, clock = map(float, subprocess.check_output(command, env=os.environ | page.environment()).split())
    assert code == errno.ENOSPC
    assert took_s >= 0.1
    assert before <= clock + 3600 <= time.time()
    assert page["hits"] >= 2
    assert subprocess.check_output(command) == b""


def test_inherited_children_and_their_descendants_are_not_part_of_the_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.launcher.trial.live_job.become_subreaper", lambda: None)  # it would outlast the test
    forks_later = ["sh", "-c", "read go; (echo forked; exec cat); true"]
    with subprocess.Popen(forks_later, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as sidecar:
        job = JobUnderTest("j", [], None, None, 1, folder=Path())
        sidecar.stdin.write(b"\n")
        assert sidecar.stdout.readline() == b"forked\n"
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as ours:
            assert [process.pid for process in job.processes()] == [ours.pid]


def test_faults_of_devices_are_injected_only_on_request_and_need_the_event_record() -> None:
    released = ["kill", "stop", "exit", "raise", "segv", "hang", "loop", "oom", "slow", "clock-step", "fd-full"]
    assert choose_kinds("all", ["holdfast", "run"], 1) == released
    assert choose_kinds("nan,flip,device", ["holdfast", "run"], 1) == ["nan", "flip", "device"]
    with pytest.raises(ConfigError, match="remove --events none"):
        choose_kinds("nan", ["holdfast", "run", "--events", "none"], 1)


def test_a_fault_of_a_device_must_be_noticed_and_blamed_on_its_rank() -> None:
    redone = {"event": "step_redone", "step": 4, "cause": "transient", "action": "continued", "rank": 2}
    excluded = {"event": "device_excluded", "rank": 2}
    bad_sample = redone | {"cause": "data", "action": "skipped"}

    def violations(kind: str, rank: int, *events: dict[str, Any]) -> str:
        return "; ".join(misdiagnosed(kind, rank, diagnoses(events)))

    assert violations("nan", 2, bad_sample, redone) == violations("device", 2, excluded) == ""
    assert "unnoticed: no step was redone" in violations("flip", 2, bad_sample)
    assert "blamed on rank 2" in violations("nan", 1, redone)
    assert "blamed on rank 2" in violations("device", 1, excluded)
    assert "but a device was excluded" in violations("nan", 2, excluded)
    assert "blamed on the data" in violations("nan", 2, bad_sample | {"action": "stopped"})
