"""A repeated setup does without the run's folder only if its host has everything that the folder would give it."""

from holdfast.proto import env
from holdfast.proto.slow_storage import StoragePaused
from holdfast.runtime.base.repeat import choices
from holdfast.runtime.heuristics.file_guard import set_aside

from support.waiting import wait_for


def paused(read):
    raise StoragePaused


def environment(folder, host, incarnation=0):
    (folder / host).mkdir(exist_ok=True)
    variables = {env.RUN_DIR: str(folder), env.SETUP_RECORDS: str(folder / host), env.INCARNATION: str(incarnation)}
    return variables | ({env.TRAINING_SINCE: "1"} if incarnation else {})


def test_a_rank_that_moves_between_hosts_misses_no_choice(tmp_path, monkeypatch):
    monkeypatch.setattr(choices, "promptly", paused)
    monkeypatch.setattr("holdfast.proto.slow_storage.WAIT_S", 60.0)
    for incarnation, host in enumerate("aabbaa"):
        process = choices.Choices(environment(tmp_path, host, incarnation))
        assert process.earlier() == {str(number): number for number in range(incarnation)}
        process.record(str(incarnation), incarnation)
        process.save()


def test_a_host_waits_for_its_own_files_and_puts_those_of_a_lost_host_back_later(tmp_path, monkeypatch):
    monkeypatch.setattr(set_aside, "promptly", paused)
    first, other = (set_aside.SetAside(environment(tmp_path, host)) for host in "ab")
    (file := tmp_path / "file").touch()
    first.add(str(file), may_copy=False)
    file.unlink()
    assert (first.is_used(), other.is_used()) == (True, False)
    other.put_back()
    wait_for(file.exists, 60.0)
