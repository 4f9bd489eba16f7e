"""examples/clusters/*.sbatch on a real Slurm of four nodes."""

from __future__ import annotations

import os
import random
import signal
import threading
from pathlib import Path

import psutil
import pytest
import torch

from support.slurm import Slurm
from support.training import RECIPES, SCRIPT, Training

ARRAY, ALLOCATION = RECIPES / "array.sbatch", RECIPES / "allocation.sbatch"
STOPS = int(os.environ.get("HOLDFAST_LONG", "2"))

pytestmark = pytest.mark.slow("Slurm starts, then agents do as fresh processes")


def leader(slurm: Slurm, training: Training) -> int:
    return next(host.index for host in slurm.hosts if host.address == training.leader())


def agent_on(slurm: Slurm, index: int) -> psutil.Process:
    processes = map(psutil.Process, slurm.hosts[index].pids())
    return next(process for process in processes if "holdfast.launcher.cli" in process.cmdline())


def finish(slurm: Slurm, training: Training) -> None:
    training.hurry()
    training.wait(slurm.is_idle, "the end of all tasks")
    training.check_bits()


def test_scancel_saves_the_last_reported_step_and_the_next_array_resumes(slurm: Slurm, training: Training) -> None:
    chance, saved = random.Random(0), []
    for _ in range(STOPS):
        job = slurm.submit("--array=0-2", ARRAY, *training.program)
        training.goes_on()
        threading.Event().wait(chance.uniform(0.0, 1.0))  # anywhere in a step
        slurm("scancel", job)
        training.wait(slurm.is_idle, "the end of all tasks")
        assert training.codes() == [75] * 3, training.log()
        assert training.saved() >= training.step(), training.log()
        assert {end.split()[0] for end in slurm.ends(job)} == {"CANCELLED"}
        saved.append(training.saved())
    print(f"the last step was saved {len(saved)} times of {STOPS}: {saved}")
    job = slurm.submit("--array=0-3%3", ARRAY, *training.program)
    finish(slurm, training)
    assert slurm.ends(job) == ["COMPLETED 0"] * 4
    assert "has already ended" in training.output(), "the task that was still queued"
    assert training.output().count("rank 0 step 1\n") <= 1


def test_a_queued_task_replaces_the_coordinators_node_that_is_set_down(slurm: Slurm, training: Training) -> None:
    job = slurm.submit("--array=0-3%3", ARRAY, *training.program)
    training.goes_on()
    (free,) = (index for index in range(4) if f"host{index}" not in slurm.running())
    lost = leader(slurm, training)
    status = slurm.hosts[lost].run([f"{training.folder}/bin/holdfast", "status"], env={"XDG_RUNTIME_DIR": "/dev/shm"})
    assert "switch=s0" in status
    assert "switch=s1" in status
    slurm("scontrol", "update", f"nodename=host{lost}", "state=down", "reason=test")
    training.goes_on(recoveries=1)
    # Both times use the clock since boot, because the boot time is only known in whole seconds.
    started_s = agent_on(slurm, free).parent().create_time() - psutil.boot_time()
    recovery = training.events("recovery")[0]
    committed_s = recovery["monotonic_ns"] / 1e9 - started_s
    took_s = committed_s - recovery["resume_ms"] / 1e3  # the step itself sleeps for a second
    print(f"after the start of the spare's task: it trains at {took_s:.1f} s, and commits at {committed_s:.1f} s")
    assert leader(slurm, training) != lost
    finish(slurm, training)
    assert slurm.ends(job) == ["COMPLETED 0"] * 4


def test_a_running_spare_replaces_the_coordinators_node_that_dies_silently(slurm: Slurm, training: Training) -> None:
    job = slurm.submit("--array=0-3", ARRAY, *training.program)
    training.wait(lambda: "ready to take ranks" in training.output(), "the spare")
    training.wait(lambda: training.step() > 4, "a later snapshot than that of step 0, which needs no parity")
    training.goes_on()
    slurm.hosts[leader(slurm, training)].power_off()
    training.goes_on(recoveries=1)
    assert "parity" in training.events("recovery")[0]["sources"]
    finish(slurm, training)
    assert slurm.ends(job) == ["COMPLETED 0"] * 4


def test_at_the_time_limit_tasks_save_requeue_themselves_and_resume(slurm: Slurm, training: Training) -> None:
    minutes = 1 + round(os.getloadavg()[0] / psutil.cpu_count() / 8)  # the job must have started by then
    job = slurm.submit("--array=0-2", f"--time={minutes}", ARRAY, *training.program)
    training.wait(lambda: len(training.codes()) == 3, "the stop")
    assert training.codes() == [75] * 3, training.log()
    assert training.saved() >= training.step() > 0
    assert "the allocation ends in" in training.output()
    finish(slurm, training)
    assert slurm.ends(job) == ["COMPLETED 0"] * 3


def test_two_of_three_tasks_preempted_lose_no_step_though_parity_covers_one(slurm: Slurm, training: Training) -> None:
    job = slurm.submit("--array=0-2", ARRAY, *training.program)
    training.goes_on()
    # A host that is alone on its switch holds a copy of both other hosts' state, so it must not be the one that stays.
    switches = {host: int(host.removeprefix("host")) // 2 for host in slurm.running()}
    paired = [host for host, switch in switches.items() if list(switches.values()).count(switch) == 2]
    coordinator = f"host{leader(slurm, training)}"
    others = sorted(switches.keys() - {coordinator if coordinator in paired else paired[0]})
    slurm.submit("--partition=urgent", "--exclusive", "-N2", f"--nodelist={','.join(others)}", "--wrap=true")
    training.wait(lambda: len(training.codes()) == 2, "the preemption")
    assert training.codes() == [75] * 2, training.log()
    assert training.saved() >= training.step()
    training.goes_on(recoveries=1)
    assert set(training.events("recovery")[0]["sources"]) == {"live", "disk"}
    finish(slurm, training)
    assert slurm.ends(job) == ["COMPLETED 0"] * 3


def test_a_protected_loop_goes_on_when_only_the_shell_of_one_task_gets_sigterm(
    slurm: Slurm, training: Training, tmp_path: Path
) -> None:
    """That is how proctrack/cgroup delivers the signal."""
    program = [SCRIPT.with_name("ddpjob.py"), "--steps=150", f"--until={tmp_path}/hurry"]
    job = slurm.submit("--array=0-2", ARRAY, *program, "--out=out")
    training.wait(lambda: training.events("protected"), "parity")
    told = max(map(int, ["0", *(tmp_path / "out" / "told0").read_text().split()]))
    agent_on(slurm, leader(slurm, training)).parent().send_signal(signal.SIGTERM)
    assert training.wait(training.codes, "the stop") == [75], training.log()
    assert training.saved() >= told
    training.hurry()
    training.wait(slurm.is_idle, "the end of all tasks")
    assert slurm.ends(job) == ["COMPLETED 0"] * 3, training.log()
    slurm.submit("--wrap", f"holdfast run --nproc-per-node=3 {' '.join(map(str, program))} --out=unbroken")
    training.wait(slurm.is_idle, "the unbroken run")
    ours, theirs = (torch.load(tmp_path / name / "state0.pt")["model"] for name in ("out", "unbroken"))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


@pytest.mark.parametrize(("wrong", "code"), [("--stages=2", 2), ("--flip", 1)])
def test_a_job_that_cannot_work_ends_all_its_tasks(slurm: Slurm, training: Training, wrong: str, code: int) -> None:
    job = slurm.submit("--array=0-3%3", ARRAY, *training.program, wrong)
    training.wait(slurm.is_idle, "the end of all tasks")
    assert slurm.ends(job) == [f"FAILED {code}"] * 4, training.log()


def test_one_allocation_survives_a_node_and_saves_on_usr1(slurm: Slurm, training: Training) -> None:
    job = slurm.submit("--nodelist=host[0-2]", ALLOCATION, *training.program)
    training.goes_on()
    slurm("scancel", "--signal=USR1", job)
    training.wait(slurm.is_idle, "the stop")
    assert slurm.ends(job) == ["FAILED 75"], training.log()
    assert training.saved() >= training.step()
    slurm.submit("--nodelist=host[0-2]", ALLOCATION, *training.program)
    training.goes_on()
    slurm.hosts[2].power_off()
    training.goes_on(recoveries=1)
    training.hurry()
    training.wait(lambda: training.codes() == [0, 0], "the end on the nodes that are left")
    training.check_bits()
