"""Exit codes of real jobs on one and two hosts: 0 means that the result is on disk, 75 that a restart can help."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.launcher.agent.rendezvous.file_format import RendezvousFile
from holdfast.launcher.event_lines import events_in

from support import warm
from support.protected import wait_for

HELPERS = Path(__file__).resolve().parents[1] / "support"
DEADLINE_S = 240.0


class Job:
    """Agents on this machine with one rank each, which share a working folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.agents: list[subprocess.Popen[bytes]] = []

    def start(self, hosts: int, script: str, options: str = "", *, started: int = 0) -> None:
        meet = f"--nnodes {hosts} --rdzv-file rdzv --rdzv-id one --local-addr 127.0.0.1" if hosts > 1 else ""
        command = [sys.executable, "-m", "holdfast.launcher.cli", "run", *meet.split(), "--log-dir", "logs"]
        command += ["--checkpoint-dir", "ck", "--resume", "latest", *options.split()]
        command += [str(HELPERS / "scripts/finishes.py"), *script.split()]
        self.agents = []
        for number in range(started or hosts):
            (private := self.folder / f"host{number}").mkdir(exist_ok=True)
            environment = {**os.environ, "XDG_RUNTIME_DIR": str(private), "TMPDIR": str(private)}
            with (self.folder / "output").open("ab") as out:
                self.agents.append(warm.Popen(command, cwd=self.folder, env=environment, stdout=out, stderr=out))

    @property
    def output(self) -> str:
        return (self.folder / "output").read_text()

    def events(self, kind: str) -> list[dict]:
        return [one for one in events_in((self.folder / "logs/events.jsonl").read_text()) if one["event"] == kind]

    def await_ranks(self, state: str) -> None:
        wait_for(lambda: len(list(self.folder.glob(f"{state}-*"))) == len(self.agents), state, DEADLINE_S)

    def release(self, *ranks: int) -> None:
        for rank in ranks or range(len(self.agents)):
            (self.folder / f"go-{rank}").touch()

    def agent_of(self, rank: int) -> subprocess.Popen[bytes]:
        pid = next(one["pid"] for one in self.events("rank_started") if one["rank"] == rank)
        parents = {parent.pid for parent in psutil.Process(pid).parents()}
        return next(agent for agent in self.agents if agent.pid in parents)

    def codes(self) -> list[int]:
        return [agent.wait(DEADLINE_S) for agent in self.agents]


@pytest.fixture
def job(tmp_path: Path) -> Iterator[Job]:
    made = Job(tmp_path)
    yield made
    for agent in made.agents:
        agent.kill()  # no process of a job outlives its agent
        agent.wait()
    assert "Traceback" not in made.output, made.output


@pytest.mark.parametrize(
    ("kind", "hosts"),
    [
        pytest.param("trainer", 1, marks=pytest.mark.long),
        ("protect", 2),
        pytest.param("protect", 1, marks=pytest.mark.long),
        pytest.param("trainer", 2, marks=pytest.mark.long),
    ],
)
def test_a_job_whose_last_checkpoint_cannot_be_written_fails_on_every_host(job: Job, kind: str, hosts: int) -> None:
    job.start(hosts, f"{kind} --hold")
    job.await_ranks("trained")
    (job.folder / "ck").rename(job.folder / "moved")
    (job.folder / "ck").touch()
    job.release()
    assert job.codes() == [1] * hosts, job.output
    assert job.output.count("training finished, but the state after step 6 is not in") == hosts, job.output
    if hosts > 1:
        assert RendezvousFile(job.folder / "rdzv").read().exit_code == 1, "for tasks that are still queued"


@pytest.mark.long
def test_a_saver_that_is_killed_at_the_last_checkpoint_is_started_again(job: Job) -> None:
    job.start(1, "protect --hold")
    job.await_ranks("trained")
    saver = psutil.Process(job.events("saver_started")[0]["pid"])
    saver.suspend()
    job.release()
    pipe = os.readlink(f"/proc/{saver.pid}/fd/0")
    wait_for(lambda: pipe not in descriptors(job.agents[0].pid), "the agent asks for the last checkpoint")
    saver.kill()
    assert job.codes() == [0], job.output
    assert list(committed_steps(job.folder / "ck")) == [6]
    job.start(1, "protect")
    assert job.codes() == [0], "a job with nothing left to train has its result on disk"


def descriptors(pid: int) -> Iterator[str]:
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            yield os.readlink(path)


@pytest.mark.slow("two starts of two hosts, and a checkpoint that waits for a lost one")
def test_a_job_without_a_replacement_for_a_lost_host_exits_with_75_and_resumes(job: Job) -> None:
    job.start(2, "trainer --steps 1000000", "--lost-host wait --host-wait 20 --checkpoint-every 50")
    wait_for(lambda: bool(committed_steps(job.folder / "ck")), "a checkpoint", DEADLINE_S)
    job.agent_of(1).kill()
    assert sorted(job.codes()) == [-signal.SIGKILL, 75], job.output
    assert "no host became available" in job.output
    saved = max(committed_steps(job.folder / "ck"))
    assert f"--resume latest continues from step {saved} in " in job.output
    assert [event["interrupted"] for event in job.events("stop")] == [True]
    job.start(2, f"trainer --steps {saved + 3}")
    assert job.codes() == [0, 0], job.output
    assert max(committed_steps(job.folder / "ck")) == saved + 3


def test_a_host_that_waits_in_vain_for_the_others_exits_with_75(job: Job) -> None:
    job.start(2, "trainer", "--host-wait 0.5", started=1)
    assert job.codes() == [75], job.output


def test_an_agent_that_is_stalled_when_the_job_ends_still_learns_that_it_succeeded(job: Job) -> None:
    job.start(2, "protect --hold", "--host-lease 60")
    job.await_ranks("trained")
    leader, stalled = job.agent_of(0), job.agent_of(1)
    job.release(1)
    wait_for(lambda: bool(job.events("rank_finished")), "the end of rank 1")
    stalled.send_signal(signal.SIGSTOP)
    job.release(0)
    wait_for(lambda: len(job.events("rank_finished")) == 2, "the end of rank 0")
    with contextlib.suppress(subprocess.TimeoutExpired):
        leader.wait(3.0)  # longer than the silence after which an agent disconnects
    stalled.send_signal(signal.SIGCONT)
    assert job.codes() == [0, 0], job.output
    assert job.events("coordinator_took_over") == [], "it took the host that had finished for lost"
    assert list(committed_steps(job.folder / "ck")) == [6]
