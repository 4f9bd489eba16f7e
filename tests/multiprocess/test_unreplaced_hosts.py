"""A host loses power and none replaces it. The survivors save the job, which resumes with the unbroken run's bits."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.universal.tools.verify import verify

from long.host_losses import count, is_protected, steps_of
from support import jobs, protect_jobs
from support.hosts import HostJob, Hosts, start_job, wait_for
from support.jobs import DEADLINE_S
from support.protect_jobs import SCRIPTS, different

pytestmark = [
    pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}"),
    pytest.mark.slow("waits for a host lease, resumes the job, and runs it unbroken"),
]

STEPS = ("--steps", "100")
KINDS = {"DDP": (), "FSDP2": ("--sharded",), "pipeline": ()}
LOST_AFTER = 20
"""By then, automatic snapshots have begun to skip steps."""
Unbroken = Callable[[str, int], Any]


def finish(folder: Path, kind: str, ranks: int, *options: str) -> tuple[Any, int]:
    """Run the job to its end on one host. Returns its final state, and the step from which it has started."""
    folder.mkdir(exist_ok=True)
    if kind == "pipeline":
        ended = jobs.job(folder, ranks, SCRIPTS / "hostjob.py", *STEPS, "--out", str(folder / "out"), options=options)
        assert ended.code == 0, ended.err
        state = ended.state()
    else:
        ended = protect_jobs.run(folder, *options, ranks=ranks, arguments=(*STEPS, *KINDS[kind]))
        state = [ended.states, ended.seen]
    return state, next(event["resume_step"] for event in ended.events if event["event"] == "formed")


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory: pytest.TempPathFactory) -> Unbroken:
    return functools.cache(lambda kind, ranks: finish(tmp_path_factory.mktemp("unbroken"), kind, ranks)[0])


def progress(job: HostJob) -> int:
    reported = [int(step) for path in job.folder.glob("out/told*") for step in path.read_text().split()]
    return max([steps_of(job), *reported])


@contextlib.contextmanager
def training(folder: Path, kind: str, size: int, *options: str) -> Iterator[HostJob]:
    """A protected job whose steps are slow until `folder`/hurry exists."""
    script = SCRIPTS / ("hostjob.py" if kind == "pipeline" else "ddpjob.py")
    slow = ("--step-seconds", "0.3", "--hurry") if kind == "pipeline" else ("--until",)
    options = ("--lost-host", "wait", "--lease-min", "10", "--checkpoint-dir", str(folder / "saved"), *options)
    with Hosts(size) as hosts:
        job = start_job(hosts, script, [*STEPS, *KINDS[kind], *slow, str(folder / "hurry")], options=options)
        try:
            wait_for(lambda: is_protected(job) and progress(job) >= LOST_AFTER, DEADLINE_S, "parity")
            yield job
        except AssertionError as error:
            error.add_note(job.tails())
            raise


def host_of(job: HostJob, place: int) -> int:
    """Count the hosts from that of rank 0, which is the first leader."""
    first = next(event["on"] for event in job.events() if event["event"] == "coordinator_started")
    return (first + place) % len(job.hosts)


def stop(job: HostJob, lost: int) -> None:
    survivors = job.processes.keys() - {lost}
    for index in survivors:
        job.processes[index].terminate()
    ended = job.wait(DEADLINE_S, only=survivors)
    assert set(ended.codes.values()) == {75}
    assert "could not save" not in ended.err
    assert "Traceback" not in ended.err


def assert_resumes(folder: Path, kind: str, size: int, unbroken: Unbroken) -> None:
    step, path = max(committed_steps(folder / "saved").items())
    assert verify(path) == []
    state, start = finish(folder / "resumed", kind, size, "--resume", str(path))
    assert start == step
    assert different(state, unbroken(kind, size)) == []


def losses() -> Iterator[Any]:
    for kind, size, every in itertools.product(KINDS, (2, 4), ("1", "auto")):
        for place in range(size):
            case = (kind, size, place, every)
            yield pytest.param(*case, marks=() if case == ("pipeline", 2, 0, "1") else pytest.mark.long)


@pytest.mark.parametrize(("kind", "size", "place", "every"), list(losses()))
def test_the_survivors_save_as_soon_as_any_host_is_lost(
    tmp_path: Path, unbroken: Unbroken, kind: str, size: int, place: int, every: str
) -> None:
    with training(tmp_path, kind, size, "--rdzv-file", str(tmp_path / "rendezvous"), "--snapshot-every", every) as job:
        lost = host_of(job, place)
        job.hosts[lost].power_off()
        wait_for(lambda: count(job, "host_lost") and count(job, "checkpoint_written"), DEADLINE_S, "a checkpoint")
        stop(job, lost)
    assert_resumes(tmp_path, kind, size, unbroken)


@pytest.mark.long
@pytest.mark.parametrize(("size", "ending"), [(2, "lost quorum"), (4, "stop before the loss is noticed")])
def test_the_survivors_save_without_a_leader(tmp_path: Path, unbroken: Unbroken, size: int, ending: str) -> None:
    with training(tmp_path, "pipeline", size, "--checkpoint-grace", "60") as job:
        lost = host_of(job, 0)
        job.hosts[lost].power_off()
        if ending == "lost quorum":
            wait_for(lambda: count(job, "checkpoint_written"), DEADLINE_S, "a checkpoint")
        stop(job, lost)
    assert_resumes(tmp_path, "pipeline", size, unbroken)


@pytest.mark.long
def test_two_hosts_replace_each_other_in_turn(tmp_path: Path, unbroken: Unbroken) -> None:
    options = ("--rdzv-file", str(tmp_path / "rendezvous"), "--snapshot-every", "auto")
    with training(tmp_path, "DDP", 2, *options) as job:
        for turn, lost in enumerate([host_of(job, 0), host_of(job, 1)], 1):
            job.hosts[lost].power_off()
            wait_for(lambda n=turn: count(job, "checkpoint_written") >= n, DEADLINE_S, "a checkpoint")
            later = progress(job) + 3
            job.restart(lost)
            wait_for(lambda step=later: progress(job) > step and is_protected(job), DEADLINE_S, "the recovery")
        (tmp_path / "hurry").touch()
        assert job.wait(DEADLINE_S).code == 0
        ended = protect_jobs.left_in(job.folder / "out", 2, "", [])
    assert different([ended.states, ended.seen], unbroken("DDP", 2)) == []


@pytest.mark.long
def test_a_host_that_was_left_behind_writes_no_checkpoint(tmp_path: Path) -> None:
    with training(tmp_path, "pipeline", 2, "--lost-host", "spread") as job:
        minority = host_of(job, 1)
        job.hosts[minority].cut()
        later = progress(job) + 10
        wait_for(lambda: progress(job) > later, DEADLINE_S, "the other side to continue")
        job.hosts[host_of(job, 0)].power_off()
        job.processes[minority].terminate()
        assert "other hosts have continued without this one" in job.wait(DEADLINE_S, only={minority}).err
    assert not committed_steps(tmp_path / "saved")
