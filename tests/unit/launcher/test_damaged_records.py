"""The readers of Holdfast's own records pass over a damaged one, and what they write has no secrets."""

import io
import json
import logging
import os
import sys
from dataclasses import asdict

import pytest

from holdfast.launcher import event_log, job_registry
from holdfast.launcher.coordinator.rpc import tie_log
from holdfast.launcher.coordinator.state.tie_break import Claim
from holdfast.launcher.observe.exports import write_trace
from holdfast.launcher.observe.report import write_report
from holdfast.launcher.records.experiment import joined
from holdfast.launcher.records.files import open_run
from holdfast.launcher.records.model import HostState
from holdfast.launcher.records.replay_record import read_command
from holdfast.launcher.records.steps import STEP
from holdfast.proto.errors import ConfigError
from holdfast.proto.log import RedactingFormatter, job_log
from holdfast.proto.messages.agent import Term
from holdfast.runtime.base.rank.excepthook import describe_error

from support.synthetic_records import SyntheticRecords


def huge(path):
    path.touch()
    os.truncate(path, 1 << 40)


DAMAGES = {
    "nested": lambda path: path.write_text('{"job":' + "[" * 100_000 + "]" * 100_000 + "}\n"),
    "huge": huge,
    "pipe": os.mkfifo,
    "not text": lambda path: path.write_bytes(b'\xff{"job":"fence"}\n'),
    "no object": lambda path: path.write_text('["fence",{"job":1}]\n'),
    "wrong types": lambda path: path.write_text('{"job":[],"event":"formed","generation":Infinity,"members":{}}\n'),
}


@pytest.fixture
def run(tmp_path):
    logs = tmp_path / "holdfast-logs"
    records = SyntheticRecords(logs / "events.jsonl", logs / "events.d", STEP, 2, "job")
    records.train(3)
    return records


def report_of(run):
    model = joined(open_run(str(run.events)), run.now)
    write_report([model], page := run.events.with_name("page.html"), run.now)
    return model, page.read_text()


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
def test_a_launch_and_its_report_pass_over_damaged_records(run, tmp_path, damage):
    (tmp_path / "ties").mkdir()
    of_run = ("events.jsonl.1", "events.d/host-0.json", "events.d/command.json")
    for path in (*(run.events.parent / name for name in of_run), tmp_path / "log", tmp_path / "ties/0"):
        damage(path)
    (tmp_path / "log.d").mkdir()
    assert job_registry.read(tmp_path / "log") is None
    assert event_log.last_generation(event_log.generation_lines(tmp_path / "log", None)) == (0, {})
    event_log.claim(tmp_path / "log", "job", fresh=False)
    assert not (tmp_path / "log").exists()
    stamp = Term(1, "a"), 1
    with pytest.raises(ValueError, match=r"nested|limit|regular|decode|unpack|type"):
        tie_log.append(tmp_path / "ties", Claim(frozenset({"a"}), stamp, stamp))
    model, _ = report_of(run)
    assert (model.steps.count, model.states) == (3, {})
    if damage is not os.mkfifo:
        with pytest.raises(ConfigError, match=r"command\.json is damaged"):
            read_command(open_run(str(run.events)))


@pytest.mark.parametrize("value", [float("inf"), float("nan"), 10**400, [1]], ids=["inf", "nan", "large", "list"])
def test_a_record_with_an_impossible_number_is_left_out(run, value):
    run.event("rank_started", rank=0, incarnation=1, host=float("inf"))
    run.fail(1)
    *lines, last = run.events.read_text().splitlines(keepends=True)
    run.events.write_text("".join(lines) + json.dumps(json.loads(last) | {"detect_ms": value}) + "\n")
    state = asdict(HostState("job", 0, "node0", run.now, 1.0, "", ()))
    run.steps.with_name("host-0.json").write_text(json.dumps(state | {"every_s": value}))
    model, _ = report_of(run)
    assert (model.damaged, model.outages, model.states) == (2, [], {})


def test_pages_traces_logs_and_tracebacks_pass_the_same_redaction(run, monkeypatch, capfd):
    monkeypatch.setenv("SERVICE_TOKEN", "MADEUP-variable")
    monkeypatch.setattr(sys, "argv", ["train.py", "--password", "MADEUP-argument"])
    text = "refused MADEUP-variable and MADEUP-argument at https://me:MADEUP@host"
    run.fail(1, reason=text)  # As a release without redaction has recorded it.
    model, page = report_of(run)
    write_trace(model, [], trace := io.StringIO())
    job_log.warning(text)
    of_daemon = RedactingFormatter().format(logging.makeLogRecord({"msg": text}))
    for output in (page, trace.getvalue(), capfd.readouterr().err, of_daemon, describe_error(OSError(text))["trace"]):
        assert "refused *** and *** at https://***@host" in output
        assert "MADEUP" not in output
    assert json.loads(trace.getvalue())
