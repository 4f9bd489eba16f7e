"""The registry, the run folder and the rendezvous file adapt to folders that are missing or limited."""

import argparse
import errno
import os
import tempfile
from pathlib import Path

import pytest

from holdfast.launcher import job_registry
from holdfast.launcher.agent.rendezvous.file_format import RendezvousFile, Round
from holdfast.launcher.agent.rendezvous.secret import folder_secret
from holdfast.launcher.agent.run_context import RunFolder, ensure_temporary_folder
from holdfast.proto.errors import ConfigError

from support.seccomp import without


@pytest.fixture
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (folder := tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    monkeypatch.chdir(tmp_path)
    return folder


@pytest.mark.parametrize("problem", ["cannot create", "mode 0700"])
def test_the_registry_moves_to_the_temporary_folder(
    tmp_path: Path, temporary: Path, monkeypatch: pytest.MonkeyPatch, problem: str
) -> None:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "run"))
    if problem == "mode 0700":
        (shared := tmp_path / f"run/holdfast-{os.getuid()}").mkdir(parents=True)
        shared.chmod(0o777)
    job_registry.publish("job", "127.0.0.1:1", "token", None)
    assert job_registry.path_of("job").is_relative_to(temporary)
    assert job_registry.find(None).token == "token"
    assert problem in job_registry.relocation()
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(temporary))
    assert (job_registry.find(None).job, job_registry.relocation()) == ("job", "")


def test_the_default_run_folder_moves_with_one_warning(temporary: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Path("holdfast-runs").touch()
    run = RunFolder(argparse.Namespace(log_dir=None, events=""), "job")
    assert run.events == run.folder / "events.jsonl"
    assert run.folder.is_relative_to(temporary)
    (line,) = capsys.readouterr().err.splitlines()
    assert str(run.folder.parent) in line
    run.tidy()
    assert not os.listdir(temporary)
    with pytest.raises(ConfigError, match="cannot write"):
        RunFolder(argparse.Namespace(log_dir="holdfast-runs/chosen", events=""), "job")


def test_shared_memory_stands_in_for_the_temporary_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", "/proc")
    monkeypatch.setattr(tempfile, "tempdir", None)
    monkeypatch.setattr(tempfile, "_candidate_tempdir_list", lambda: [os.environ["TMPDIR"]])
    ensure_temporary_folder()
    assert tempfile.gettempdir() == "/dev/shm"


@pytest.mark.parametrize("error", [errno.EPERM, errno.ENOSYS, errno.EOPNOTSUPP])
def test_without_hard_links_hosts_share_one_secret_and_one_round(tmp_path: Path, error: int) -> None:
    def check() -> None:
        file = RendezvousFile(tmp_path / "job")
        secret = folder_secret(file.path)
        assert (folder_secret(file.path), secret.exposure) == (secret, "")
        for after, name in ((None, "first"), (Round(name="first"), "second")):
            assert file.begin(Round(name=name), after)
            assert not file.begin(Round(name="late"), after)
            assert file.read() == Round(name=name)

    without(["link"], error, check)
