"""At a stop, living ranks save their last step: in every recovery mode, and also if a daemon has just died."""

import signal

import pytest

from holdfast.ckpt.saver.step_selection import committed_steps

from support.loopback import LoopbackJob
from support.scripts import paced
from support.waiting import wait_for

DEADLINE_S = 120.0
MODES = {
    "auto": (),
    "each": ("--snapshot-every", "1"),
    "rare": ("--snapshot-every", "1000"),
    "fixed": ("--snapshot-every", "5"),
    "stale": ("--recovery", "stale"),
    "neighbours": ("--recovery", "neighbours"),
}
IN_CI = {("pipeline", "neighbours", "manager", 1), ("ddp", "fixed", "coordinator", 1), ("ddp", "each", "manager", 2)}


def cases():
    for kind in ("pipeline", "ddp", "fsdp2"):
        for mode in MODES if kind == "pipeline" else ("auto", "each", "rare", "fixed"):
            for daemon in ("manager", "coordinator", "saver", "protector"):
                for hosts in (2,) if daemon == "protector" else (1, 2):
                    case = kind, mode, daemon, hosts
                    yield pytest.param(*case, marks=() if case in IN_CI else pytest.mark.long)


@pytest.mark.slow("a job of up to two hosts")
@pytest.mark.parametrize(("kind", "mode", "daemon", "hosts"), list(cases()))
def test_a_stop_saves_the_last_step_just_after_a_daemon_has_died(kind, mode, daemon, hosts, tmp_path):
    options = ("--experiment", str(tmp_path / "run"), "--nproc-per-node", str(2 // hosts))
    with LoopbackJob(tmp_path, hosts) as job:
        for host in range(hosts):
            job.start(host, *options, *MODES[mode], paced.__file__, kind, str(tmp_path))
        wait_for(lambda: paced.trained(tmp_path) >= 12, DEADLINE_S, job.output, process=job.agents[0])
        job.send(wait_for(lambda: job.processes(0, daemon), DEADLINE_S, daemon), signal.SIGKILL)
        for agent in job.agents.values():
            agent.terminate()
        assert job.wait(range(hosts), DEADLINE_S) == [75] * hosts, job.output()
        assert max(committed_steps(tmp_path / "run"), default=0) >= paced.trained(tmp_path), job.output()
        assert "steps are lost" not in job.output()
