"""`status` and `drain` reach a job of another machine through its folder."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from holdfast.ckpt.saver import mailbox
from holdfast.launcher import job_requests
from holdfast.launcher.cli import drain, status
from holdfast.launcher.job_requests import KIND, Desk
from holdfast.proto.errors import ConfigError

from support.waiting import wait_for


@pytest.fixture(autouse=True)
def other_machine(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path_factory.mktemp("registry")))


def served(desk, command, *words):
    clock = iter(range(1, 1 << 30))
    with ThreadPoolExecutor() as pool:
        running = pool.submit(command.main, list(map(str, words)))
        wait_for(lambda: desk.look(next(clock)) or running.done(), 60)
        return running.result()


def test_the_commands_get_the_jobs_replies_and_leave_nothing_behind(tmp_path, capsys):
    def reply(request):
        if request.get("target") == "9":
            return {"error": "there is no rank 9"}
        return {"job": "j", "events": "", "state": {"step": 7, "loss": float("nan")}, "message": json.dumps(request)}

    (desk := Desk(lambda: [tmp_path], reply)).look(0)
    assert served(desk, status, tmp_path, "--json") == served(desk, drain, "3", "--undo", "--job", tmp_path) == 0
    printed = list(map(json.loads, capsys.readouterr().out.splitlines()))
    assert printed == [{"step": 7, "loss": None, "events": None}, {"target": "3", "undo": True}]
    with pytest.raises(ConfigError, match="there is no rank 9"):
        served(desk, drain, "9", "--job", tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_a_folder_without_a_job_gets_one_error(tmp_path, monkeypatch):
    monkeypatch.setattr(job_requests, "LOOKS", 0)
    with pytest.raises(ConfigError, match="no job is running in"):
        status.main([str(tmp_path)])
    assert list(tmp_path.iterdir()) == []


def test_a_drain_that_was_left_for_an_earlier_job_is_not_carried_out(tmp_path):
    with mailbox.posted(tmp_path, KIND, {"target": "0"}) as request:
        Desk(lambda: [tmp_path], lambda request: pytest.fail("drained")).look(0)
        assert "ask again" in mailbox.answer_of(request)["error"]


def test_another_users_request_is_ignored(tmp_path, monkeypatch):
    with mailbox.posted(tmp_path, KIND, {}) as request:
        assert mailbox.requests_among(tmp_path, [request.name], KIND) == [request.name]
        theirs = os.stat_result((0, 0, 0, 0, os.geteuid() + 1, 0, 0, 0, 0, 0))
        monkeypatch.setattr(type(request), "lstat", lambda path: theirs)
        assert mailbox.requests_among(tmp_path, [request.name], KIND) == []
