"""examples/clusters/*.sbatch on a real Slurm of four nodes."""

import os
import random
import re
import signal
import sys
import threading
from pathlib import Path

import psutil
import pytest
import torch

from support.slurm import UNPACKED, Slurm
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


# ---- requeues -------------------------------------------------------------------------------------------

LOOP = SCRIPT.with_name("allocation_job.py")
NO_FREE_GPU = ("--lost-host", "wait")


def nodes_of(slurm: Slurm, job: str) -> list[int]:
    """The nodes of a running job. The first runs the batch script."""
    names = slurm("scontrol", "show", "hostnames", slurm("squeue", "-h", "-j", job, "-o", "%N").strip())
    return [int(name.removeprefix("host")) for name in names.split()]


def restarts(slurm: Slurm, job: str) -> int:
    return int(re.search(r"Restarts=(\d+)", slurm("scontrol", "show", "job", job))[1])


def assert_torchruns_bits(slurm: Slurm, training: Training) -> None:
    torchrun = f"{sys.executable} -m torch.distributed.run --standalone --nproc-per-node=2"
    slurm.submit("--wrap", f"{torchrun} {LOOP} torchrun.pt --plain")
    training.wait(slurm.is_idle, "the job under torchrun")
    ours, theirs = (torch.load(training.folder / name) for name in ("holdfast.pt", "torchrun.pt"))
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


def test_the_loss_of_each_node_of_an_allocation_ends_in_a_requeue(slurm: Slurm, training: Training) -> None:
    job = slurm.submit("--nodes=2", ALLOCATION, *NO_FREE_GPU, "--snapshot-every=1", LOOP, "holdfast.pt")
    saved = 0
    for position in range(2):
        training.wait(lambda: training.step() > saved + 4, "a later snapshot than the checkpoint")  # noqa: B023
        training.goes_on()
        slurm.hosts[nodes_of(slurm, job)[position]].power_off()
        training.wait(lambda: restarts(slurm, job) > position, "the requeue")  # noqa: B023
        assert training.saved() > saved, training.log()
        saved = training.saved()
    training.hurry()
    training.wait(slurm.is_idle, "the end of the job")
    assert slurm.ends(job) == ["COMPLETED 0"], training.log()
    assert training.output().count("rank 0 step 1\n") == 1
    assert_torchruns_bits(slurm, training)


def test_a_job_that_outlives_the_batch_scripts_node_is_saved_and_requeued(slurm: Slurm, training: Training) -> None:
    queries, squeue = training.folder / "queries", training.folder / "bin" / "squeue"
    squeue.write_text(f'#!/bin/sh\necho "$SLURMD_NODENAME" >>{queries}\nexec {UNPACKED}/bin/squeue "$@"\n')
    squeue.chmod(0o755)
    job = slurm.submit("--nodes=3", ALLOCATION, *training.program)
    training.wait(lambda: training.step() > 15, "a second look by a watcher")
    training.goes_on()
    assert queries.read_text().split() == [f"host{nodes_of(slurm, job)[0]}"], "only the script, for its time limit"
    slurm.hosts[nodes_of(slurm, job)[0]].power_off()
    training.wait(lambda: restarts(slurm, job), "the requeue")
    assert training.events("recovery")
    assert [event["reason"] for event in training.events("exit")] == ["stopped by SIGUSR1"] * 2
    assert training.saved() > training.events("recovery")[0]["resume_step"]
    finish(slurm, training)
    assert slurm.ends(job) == ["COMPLETED 0"], training.log()


@pytest.mark.parametrize("recipe", [ALLOCATION, ARRAY], ids=lambda path: path.stem)
def test_a_requeue_avoids_a_node_with_an_excluded_device(slurm: Slurm, training: Training, recipe: Path) -> None:
    training.hurry()
    size = ("--nodes=2",) if recipe is ALLOCATION else ("--array=0-1",)
    options = (*NO_FREE_GPU, "--host-wait=15", "--health-check", 'test "$HOLDFAST_CHECK_HOST" != host0')
    variables = "--export=ALL,BAD_HOST=host0,HOSTS=2"
    job = slurm.submit(*size, "--exclude=host3", variables, recipe, *options, LOOP, "holdfast.pt")
    training.wait(slurm.is_idle, "the end of the job")
    assert set(slurm.ends(job)) == {"COMPLETED 0"}, training.log()
    assert set(re.findall(r"ExcNodeList=(\S+)", slurm("scontrol", "show", "job", job))) == {"host0,host3"}
    assert_torchruns_bits(slurm, training)
    if recipe is ALLOCATION:
        job = slurm.submit("--nodelist=host[0-1]", *size, variables, recipe, *options, LOOP, "holdfast.pt")
        training.wait(slurm.is_idle, "the end of a job on the same nodes")
        assert (slurm.ends(job), restarts(slurm, job)) == (["FAILED 1"], 0), training.log()


def test_an_allocation_whose_launches_save_nothing_is_not_requeued_for_ever(slurm: Slurm, training: Training) -> None:
    event = '{"event":"exit","exit_code":75,"reason":"the job hung"}'
    training.logs.mkdir(parents=True)
    stub = f"#!/bin/sh\nsleep 2; echo '{event}' >{training.logs}/events.jsonl; exit 75"
    (training.folder / "bin" / "holdfast").write_text(stub)
    job = slurm.submit("--nodes=2", ALLOCATION, "train.py")
    training.wait(slurm.is_idle, "the end of the job")
    assert (slurm.ends(job), restarts(slurm, job)) == (["FAILED 1"], 2), training.log()


def test_an_allocation_that_loses_a_node_before_its_hosts_meet_is_requeued(slurm: Slurm, training: Training) -> None:
    stub = '#!/bin/sh\n[ -z "$SLURM_RESTART_COUNT" ] || exit 0; touch started$SLURM_NODEID; sleep 10; exit 75'
    (training.folder / "bin" / "holdfast").write_text(stub)
    job = slurm.submit("--nodes=2", ALLOCATION, "train.py")
    training.wait((training.folder / "started1").exists, "the second node's task")
    slurm.hosts[nodes_of(slurm, job)[1]].power_off()
    training.wait(slurm.is_idle, "the end of the job")
    assert (slurm.ends(job), restarts(slurm, job)) == (["COMPLETED 0"], 1), training.log()
