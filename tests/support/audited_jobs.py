"""Runs scripts/audited.py, and checks what --audit-every must do with its faults."""

import json
import re
import sys
from pathlib import Path
from typing import Any

import torch

from support import jobs
from support.loopback import LoopbackJob
from support.waiting import wait_for

SCRIPT = Path(jobs.__file__).parent / "scripts" / "audited.py"
EVERY = 4
AUDIT = ("--audit-every", str(EVERY))
REPORT = {"HOLDFAST_REPORT": "1"}


def under_torchrun(folder: Path, kind: str, *arguments: str) -> dict[str, Any]:
    """The final weights without Holdfast and without faults."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    ended = jobs.execute(folder, [*torchrun, str(SCRIPT), kind, "--plain", "--out", "out", *arguments])
    assert ended.code == 0, ended.err
    return ended.state()


def with_a_spare(folder: Path, options: tuple[str, ...], *arguments: str) -> jobs.Ended:
    """A successful job of two hosts with one rank each, and a third host."""
    program = (*AUDIT, *options, str(SCRIPT), *arguments, "--out", str(folder / "out"), "--until", str(folder / "go"))
    with LoopbackJob(folder, 2) as job:
        job.start(0, *program)
        job.start(1, *program)
        job.start(2, "--spare", "--node-rank", "1", *program)
        wait_for(lambda: "ready to take ranks" in job.output(2), jobs.DEADLINE_S, job.output)
        (folder / "go").touch()
        assert job.wait([0, 1, 2], jobs.DEADLINE_S) == [0, 0, 0], job.output()
    kinds = ("step_redone", "step_audited", "device_excluded", "recovery")
    return jobs.Ended(0, "", job.output(0), [event for kind in kinds for event in job.events(kind)], folder)


def fields(ended: jobs.Ended, kind: str, *names: str) -> list[tuple[Any, ...]]:
    return [tuple(event[name] for name in names) for event in ended.events if event["event"] == kind]


def assert_audited_corruptions_were_named(ended: jobs.Ended) -> None:
    """Each audited step with a corruption has failed at once, with the rank and the operator, and no other has."""
    lines = (ended.folder / "out" / "corruptions").read_text().splitlines()
    first = {}
    for process, rank, step, operator in map(json.loads, lines):
        first.setdefault((process, step), (rank, step, operator))
    audited = [(rank, step, operator) for rank, step, operator in first.values() if step % EVERY == 0]
    line = r"\] step (\d+) failed its audit: rank (\d) got two different results from ([\w.]+); (?:the step|that) is"
    named = [(int(rank), int(step), operator) for step, rank, operator in re.findall(line, ended.err)]
    assert audited
    assert named == audited, ended.err


def assert_transient_faults_leave_no_trace(
    folder: Path, kind: str, options: tuple[str, ...], expected: dict[str, Any]
) -> None:
    """One fault is in a forward pass, and one in the backward pass of the last step."""
    last = "0:12:90:burst" if kind == "transformers" else "0:12:9:burst"
    faults = ("--once", "1:4:2:bit", last)
    ended = jobs.job(folder, 2, SCRIPT, kind, "--out", "out", *faults, options=(*AUDIT, *options), env=REPORT)
    assert ended.code == 0, ended.err
    assert_audited_corruptions_were_named(ended)
    assert fields(ended, "step_redone", "step", "rank", "cause") == [(4, 1, "transient"), (12, 0, "transient")]
    assert "NOT exact" not in ended.err
    assert re.search(r"2 steps redone \(2 continued\), 3 steps audited \(\d+ products checked\)", ended.err), ended.err
    torch.testing.assert_close(ended.state(), expected, rtol=0, atol=0)


def assert_a_flaky_device_is_excluded(folder: Path, kind: str, options: tuple[str, ...], damage: str) -> None:
    steps = "24" if kind == "transformers" else "200"
    ended = with_a_spare(folder, options, kind, "--flaky", damage, "--steps", steps)
    assert_audited_corruptions_were_named(ended)
    assert fields(ended, "step_redone", "rank", "cause")[-1] == (1, "device"), ended.err
    assert fields(ended, "device_excluded", "host", "rank") == [(1, 1)], ended.err
