"""Jobs without --checkpoint-dir that end early: what they leave on disk and what they print."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.ckpt.tensors import load
from holdfast.proto import env
from holdfast.proto.lease import PAGE_BYTES

from support import warm
from support.waiting import wait_for

HELPERS = Path(__file__).resolve().parents[1] / "support"
SCRIPT = HELPERS / "scripts/ends.py"
DEADLINE_S = 240.0


@contextlib.contextmanager
def started(
    folder: Path, kind: str, *options: str, cwd: Path | None = None, **more: str
) -> Iterator[subprocess.Popen[bytes]]:
    environment = {**os.environ, "PYTHONSAFEPATH": "1", "XDG_RUNTIME_DIR": str(folder), **more}
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", "2", "--job-id", "ends"]
    with (folder / "out").open("wb") as out, (folder / "err").open("wb") as err:
        run = warm.Popen(
            [*command, *options, str(SCRIPT), kind], cwd=cwd or folder, env=environment, stdout=out, stderr=err
        )
    try:
        yield run
    finally:
        run.kill()  # no process of a job outlives its agent
        run.wait()


def steps(folder: Path) -> list[int]:
    return [int(step) for step in re.findall(r"step (\d+)", (folder / "out").read_text())]


def await_step(run: subprocess.Popen[bytes], folder: Path, step: int) -> None:
    wait_for(lambda: max(steps(folder), default=0) >= step, DEADLINE_S, (folder / "err").read_text, process=run)


def test_a_stopped_job_that_cannot_be_saved_does_not_ask_to_be_run_again(tmp_path: Path) -> None:
    with started(tmp_path, "wait") as run:
        await_step(run, tmp_path, 3)
        (tmp_path / "holdfast-runs").rename(tmp_path / "moved")
        (tmp_path / "holdfast-runs").touch()
        run.terminate()
        assert run.wait(DEADLINE_S) == 1, (tmp_path / "err").read_text()
    assert "Traceback" not in (tmp_path / "err").read_text()


def test_a_job_outlives_all_its_folders_replaces_its_processes_and_is_saved(tmp_path: Path) -> None:
    """During a long job, users delete folders, /tmp is cleaned, and the user logs out."""
    swept = [tmp_path / name for name in ("logs", "checkpoints", "tmp", "runtime", "work")]
    for folder in swept:
        folder.mkdir()
    logs, checkpoints, temporary, runtime, work = swept
    options = "--log-dir", str(logs), "--checkpoint-dir", str(checkpoints), "--checkpoint-every", "1000000"
    with started(tmp_path, "wait", *options, cwd=work, TMPDIR=str(temporary), XDG_RUNTIME_DIR=str(runtime)) as run:
        await_step(run, tmp_path, 3)
        events = [json.loads(line) for line in (logs / "events.jsonl").read_text().splitlines()]
        pids = {event["event"]: event["pid"] for event in events if "pid" in event}
        for folder in (logs, checkpoints, runtime, *temporary.glob("holdfast-*")):
            shutil.rmtree(folder.rename(tmp_path / "swept"))  # rename first, because the job keeps writing
        wait_for(lambda: any(temporary.glob("holdfast-*/saver.page")), DEADLINE_S, "the saver's page")
        for process in ("coordinator", "saver", "rank"):
            with contextlib.suppress(ProcessLookupError):  # a saver that was still starting found no page and exited
                os.kill(pids[f"{process}_started"], signal.SIGKILL)
        await_step(run, tmp_path, max(steps(tmp_path)) + 50)
        work.rmdir()
        run.terminate()
        assert run.wait(DEADLINE_S) == 75, (tmp_path / "err").read_text()
    assert '"members":{"0":0,"1":0}' not in (logs / "events.jsonl").read_text().rpartition('"formed"')[2]
    assert "Traceback" not in (tmp_path / "err").read_text()
    assert load(checkpoints)


def test_ctrl_c_saves_the_newest_state_and_prints_its_location(tmp_path: Path) -> None:
    with started(tmp_path, "wait", HOLDFAST_REPORT="1") as run:
        await_step(run, tmp_path, 3)
        run.send_signal(signal.SIGINT)
        assert run.wait(DEADLINE_S) == 75
    err = (tmp_path / "err").read_text()
    told = re.search(r"step (\d+) saved in .* resume with --resume (\S+)", err)
    assert told is not None, err
    assert "holdfast: stopped by SIG" in err
    assert "holdfast: error" not in err
    assert int(told[1]) >= max(steps(tmp_path))
    assert load(tmp_path / "holdfast-runs/ends").keys() == load(tmp_path / told[2]).keys()
    assert err.index("[holdfast] report: ") > told.end(), "the save does not wait for the report"
    assert ">stopped<" in (tmp_path / "holdfast-runs/ends/report.html").read_text()


def test_a_script_error_prints_one_traceback_and_ends_the_job_when_it_repeats(tmp_path: Path) -> None:
    with started(tmp_path, "error") as run:
        assert run.wait(DEADLINE_S) == 1
    err = (tmp_path / "err").read_text()
    assert err.count("Traceback") == 1
    assert err.count("rank 1: ValueError: these labels are wrong") == 1
    assert len(err.splitlines()) <= 12, err
    assert "/runtime/" not in err, "frames that are not the user's"
    assert re.search(r"error: rank 1 raised the same error again after step 2: ValueError at ends.py:\d+\n\Z", err)
    assert (tmp_path / "holdfast-runs/ends/step-00000002/COMMIT").exists()


ORPHAN = """
import sys
from holdfast.runtime.base.rank.client import AgentLink
from holdfast.runtime.base.rank.session import identity_from_environment
from holdfast.runtime.trainer import Trainer

if sys.argv[1] == "mid":
    link = AgentLink(identity_from_environment())
    link._socket.recv(1)  # its end
    link.send({"done": True})
else:
    Trainer()
print("goes on")
"""


@pytest.mark.parametrize("kind", ["gone", "ending", "mid"])
def test_a_rank_whose_agent_exits_prints_at_most_one_line(kind: str, tmp_path: Path) -> None:
    """The agent exits before, during and after the rank's hello."""
    name = f"holdfast-test-{os.getpid()}-{kind}"
    script = tmp_path / "orphan.py"
    script.write_text(ORPHAN)
    environment = {**os.environ, "PYTHONSAFEPATH": "1", "RANK": "3", "WORLD_SIZE": "4", env.AGENT: name}
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as agent, (tmp_path / "err").open("w+") as err:
        if kind != "gone":
            agent.bind("\0" + name)
            agent.listen()
            agent.settimeout(DEADLINE_S)
        command = [sys.executable, str(script), kind]
        rank = warm.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=err)
        if kind != "gone":
            connection, _ = agent.accept()
            with connection, (tmp_path / "page").open("w+b") as page:
                assert b"hello" in connection.recv(4096)
                page.truncate(PAGE_BYTES)
                if kind == "mid":
                    socket.send_fds(connection, [b'{"welcome": {"coordinator": ""}}\n'], [page.fileno()])
        assert rank.communicate(timeout=DEADLINE_S)[0] == b""
        assert rank.returncode == 1
        err.seek(0)
        gone = "[holdfast] rank 3 is exiting: its agent is gone or has replaced it\n"
        assert err.read() == ("" if kind == "mid" else gone)
