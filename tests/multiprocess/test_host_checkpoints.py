"""Checkpoints that several hosts write together resume bit-identically in any layout."""

import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from holdfast.ckpt.cli import main
from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.universal.retention import leftovers
from holdfast.ckpt.universal.tools.verify import verify

from long.host_losses import SCRIPT, compare, count, is_protected, options_of, steps_of
from support.hosts import HostJob, Hosts, start_job, wait_for
from support.jobs import job as on_one_host
from support.jobs import reference

START_S, END_S = 240.0, 240.0
STEPS = 30
WIDTH = ("--width", "256")

pytestmark = pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The reference: the same job as one process without faults."""
    return reference(tmp_path_factory.mktemp("unbroken"), SCRIPT, "--steps", str(STEPS), *WIDTH)


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Any]:
    """Start a job on several hosts, and kill its remaining processes afterwards."""
    opened: list[tuple[Hosts, HostJob]] = []

    def begin(size: int, *options: str, nproc: int = 1, step_s: float = 0.05, layout: tuple[str, ...] = ()) -> HostJob:
        hosts = Hosts(size).__enter__()
        arguments = ["--steps", str(STEPS), "--step-seconds", str(step_s), *WIDTH, *layout]
        job = start_job(hosts, SCRIPT.with_name("heldjob.py"), arguments, options=options, nproc=nproc)
        opened.append((hosts, job))
        return job

    yield begin
    for hosts, job in opened:
        job.kill()
        hosts.close()


def saving(folder: Path, every: int, keep: int = 9) -> tuple[str, ...]:
    return ("--checkpoint-dir", str(folder), "--checkpoint-every", str(every), "--checkpoint-keep", str(keep))


@pytest.mark.slow("a job of two hosts, its resumption, and the unbroken run")
def test_a_checkpoint_of_two_hosts_resumes_on_one_host_in_another_layout(
    run: Any, unbroken: Any, tmp_path: Path
) -> None:
    """The replicas are on different hosts, so each host snapshots half of each stage's state."""
    folder = tmp_path / "runs"
    layout = ("--stages", "2", "--replicas", "2", "--await-saver")
    options = ("--redundancy", "none", "--export-dir", str(tmp_path / "models"))
    ended = run(2, *saving(folder, 16), *options, nproc=2, layout=layout).wait(END_S)
    assert ended.code == 0, ended.err
    assert compare(ended, unbroken) == []
    assert list(committed_steps(folder)) == [16, 30]
    assert {path.name for path in folder.iterdir()} >= {"latest", "step-00000030"}
    for path in committed_steps(folder).values():
        assert verify(path) == []
        assert len(list((path / "optim").glob("exp_avg-*"))) == 2, "each host wrote what it held"
        assert main(["diff", str(path), str(tmp_path / "models" / path.name), "--weights-only"]) == 0
    assert ended.err.count("step 30 exported") == 1, ended.err
    resumed = on_one_host(
        tmp_path / "one", 3, SCRIPT, "--steps", str(STEPS), *WIDTH, "--out", str(tmp_path / "one/out"),
        options=("--resume", str(folder / "step-00000016")),
    )  # fmt: skip
    assert resumed.code == 0, resumed.err
    assert compare(resumed, unbroken) == []


@pytest.mark.slow("waits for the savers of lost hosts")
def test_hosts_that_die_while_they_write_cost_that_checkpoint_only_and_sigterm_leaves_a_last_one(
    run: Any, tmp_path: Path
) -> None:
    folder, steps = tmp_path / "runs", 150
    unbroken = reference(tmp_path / "unbroken", SCRIPT, "--steps", str(steps), *WIDTH)
    run = partial(run, layout=("--steps", str(steps), "--hurry", str(tmp_path / "hurry")))
    job = run(3, *saving(folder, 4), *options_of("2+1", "spread", lease_s=30.0), step_s=0.3)
    wait_for(lambda: is_protected(job) and leftovers(folder), START_S, "an attempt, under parity")
    job.hosts[1].kill()
    wait_for(lambda: count(job, "recovery") == 1 and is_protected(job), END_S, "recovery")
    lost_at = steps_of(job)
    wait_for(lambda: max(committed_steps(folder), default=0) > lost_at, END_S, "one by the hosts that are left")
    # The last surviving host becomes the leader. Rank 0 was on the host that is killed here.
    job.hosts[0].kill()
    wait_for(lambda: count(job, "recovery") == 2, END_S, "the second recovery")
    step = steps_of(job)
    wait_for(lambda: steps_of(job) > step, END_S, "training")
    job.processes[2].send_signal(signal.SIGTERM)
    ended = job.wait(END_S, only={2})
    assert ended.code == 75, ended.err
    there = committed_steps(folder)
    assert max(there) >= step, (there, ended.errs[2])
    assert [path for path in there.values() if verify(path)] == []
    assert [path for path in leftovers(folder) if path.name.startswith(".step-")] == []
    (tmp_path / "hurry").touch()
    again = run(2, *saving(folder, 1000), "--redundancy", "none", "--resume", "latest").wait(END_S)
    assert again.code == 0, again.err
    assert compare(again, unbroken) == []
    assert max(committed_steps(folder)) == steps


@pytest.mark.long
@pytest.mark.slow("two hosts on a slow link")
def test_sigterm_to_every_host_leaves_the_last_state_of_all(run: Any, tmp_path: Path) -> None:
    """This also holds while snapshots are skipped because parity lags behind on a slow link."""
    folder = tmp_path / "runs"
    endless = ("--steps", "100000")
    job = run(2, *saving(folder, 100000), "--redundancy", "mirror", "--host-lease", "30", step_s=0.2, layout=endless)
    if Hosts.can_shape() is None:
        job.hosts[1].shape(rate_mbit=8)
    shaped_at = steps_of(job)
    wait_for(lambda: steps_of(job) >= shaped_at + 4, START_S, "training")
    for process in job.processes.values():
        process.send_signal(signal.SIGTERM)
    ended = job.wait(END_S)
    assert set(ended.codes.values()) == {75}, ended.err
    (path,) = committed_steps(folder).values()
    assert max(committed_steps(folder)) >= steps_of(job), ended.err
    assert verify(path) == []
    assert {path.name for path in folder.iterdir()} == {".holdfast-experiment.json", ".savers", "latest", path.name}


def test_hosts_that_do_not_share_the_folder_are_refused_at_the_start(run: Any) -> None:
    job = run(2, *saving(Path("each-its-own"), 4), "--redundancy", "none")
    ended = job.wait(END_S)
    assert all(ended.codes.values())
    lines = [line for line in ended.errs[1].splitlines() if "holdfast: error:" in line]
    assert len(lines) == 1, ended.errs[1]
    assert "is not the same folder as on" in lines[0]
    assert "must be on a shared file system" in lines[0]
    assert "Traceback" not in ended.err
