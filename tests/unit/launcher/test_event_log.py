"""The event log keeps no secret, and makes no caller wait for storage that has paused."""

import json
import os

from holdfast.launcher import appended_file
from holdfast.launcher.event_log import EventLog


def test_an_error_that_quotes_a_secret_is_logged_without_it(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_s3cret")
    monkeypatch.setenv("SSH_KEY_FOLDER", "/home/user")
    log = EventLog(tmp_path / "events")
    log.write({"causes": [{"reason": "503 from https://me:s3cret@host/a with hf_s3cret"}], "path": "/home/user/run"})
    log.flush()
    event = json.loads((tmp_path / "events").read_text())
    assert (event["causes"], event["path"]) == ([{"reason": "503 from https://***@host/a with ***"}], "/home/user/run")


def lines_after_a_pause(path, count):
    """A FIFO blocks its writer's open() until a reader comes."""
    os.mkfifo(path)
    log = EventLog(path)
    for number in range(count):
        log.write({"number": number})
    with path.open() as reader:
        log.flush()
        log.write({"number": "last"})
        numbers = []
        while not numbers or numbers[-1] != "last":
            numbers.append(json.loads(reader.readline())["number"])
    return numbers


def test_events_from_a_pause_are_written_late_and_in_order(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(appended_file, "SLOW_S", 0.0)
    assert lines_after_a_pause(tmp_path / "events", 50) == [*range(50), "last"]
    assert capfd.readouterr().err.count("is slow; training continues") == 1


def test_the_queue_is_bounded(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(appended_file, "QUEUED_BYTES_MAX", 1000)
    *kept, _ = lines_after_a_pause(tmp_path / "events", 50)
    assert kept == list(range(len(kept)))
    assert 0 < len(kept) < 20
    assert capfd.readouterr().err.count("some of its lines are missing") == 1
