"""Hosts in one shared working directory, without --log-dir and --checkpoint-dir: recipes for torchrun have neither."""

import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.launcher.records.files import open_run
from holdfast.launcher.records.summary import summarize

from support.hosts import Hosts, Process, wait_for
from support.training import DEADLINE_S, SCRIPT


@pytest.mark.slow("three hosts start")
def test_hosts_share_one_run_folder_and_an_idle_spare_joins_and_leaves_with_75(tmp_path: Path) -> None:
    command = [
        sys.executable, "-m", "holdfast.launcher.cli", "run", "--nnodes=2", "--rdzv-file=rendezvous",
        str(SCRIPT.with_name("ddpjob.py")), "--steps=200", "--until=hurry", "--out=out", "--saves=saved",
    ]  # fmt: skip

    def is_ready(spare: Process) -> bool:
        assert spare.poll() is None, spare.tail()
        return "ready to take ranks" in spare.tail()

    with Hosts(3, folder=tmp_path / "hosts") as hosts:
        agents = [hosts[index].popen(command, cwd=tmp_path) for index in range(2)]
        wait_for((tmp_path / "out" / "told0").exists, DEADLINE_S, "protect()")
        since = time.time()
        wait_for(lambda: (tmp_path / "rendezvous").stat().st_mtime > since, DEADLINE_S, "the leader's next write")
        spare = hosts[2].popen(command, cwd=tmp_path)
        wait_for(lambda: is_ready(spare), DEADLINE_S, "the spare")
        spare.terminate()
        assert spare.wait(DEADLINE_S) == 75, spare.tail()
        (tmp_path / "hurry").touch()
        assert [agent.wait(DEADLINE_S) for agent in agents] == [0, 0], agents[0].tail()
    assert max(committed_steps(tmp_path / "saved")) == 200
    assert not any(re.search("(continue|resume) with", agent.tail()) for agent in agents), "it has finished"
    (folder,) = (tmp_path / "holdfast-runs").iterdir()
    model = open_run(str(folder)).model
    summary = summarize(model, time.time())
    assert (summary.job, summary.outcome, summary.step, summary.gaps) == (folder.name, "finished", 200, [])
    assert model.states.keys() >= {0, 1}


@pytest.mark.parametrize("trouble", ["the reader of its output is gone", "SIGTERM comes again while it exits"])
def test_a_stopped_job_exits_with_75_despite_trouble_during_shutdown(tmp_path: Path, trouble: str) -> None:
    command = [
        sys.executable, "-m", "holdfast.launcher.cli", "run",
        str(SCRIPT.with_name("ddpjob.py")), "--steps=1000", "--until=never", "--out=out", "--saves=saved",
    ]  # fmt: skip
    told = tmp_path / "out" / "told0"
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as agent:
        try:
            wait_for(lambda: told.exists() and "2" in told.read_text().split(), DEADLINE_S, "two steps")
            if "reader" in trouble:
                agent.stdout.close()
                agent.terminate()
            else:
                wait_for(lambda: agent.terminate() or agent.poll() is not None, DEADLINE_S, "its end")
            assert agent.wait(DEADLINE_S) == 75
        finally:
            agent.kill()
    assert max(committed_steps(tmp_path / "saved")) >= 2
