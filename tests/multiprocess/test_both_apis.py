"""The same faults in jobs with a Trainer and with protect(). A job that recovers ends with the unbroken run's bits."""

import contextlib
import functools
import itertools
import os
import re
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from long.host_losses import count, is_protected, options_of
from support.hosts import Hosts, start_job
from support.jobs import DEADLINE_S
from support.loopback import LoopbackJob
from support.scenarios import Record, Scenarios, inject_in_turn
from support.steered import SCRIPT, digests, end_soon, reached, unbroken
from support.variants import LONG, long_except
from support.waiting import wait_for

APIS = ("trainer", "ddp")
VARIANTS = (*APIS, "fsdp")
SAVING = ("--checkpoint-dir", "saved", "--checkpoint-every", "5")
TRACEBACK = re.compile(r"(?<!:\n\n)Traceback|frame #0")
"""The start of a Python traceback that is not part of a chain, or of a C++ one."""

pytestmark = pytest.mark.slow("faults one after the other, and an unbroken run")


class Steered(LoopbackJob):
    """Two ranks of steered.py."""

    def begin(self, variant: str, *options: str, flags: tuple[str, ...] = ()) -> None:
        api, *own = variant.split()
        self.expected = functools.partial(unbroken, api, 2, *flags)
        self.program = (*own, *options, str(SCRIPT), api, str(self.folder), *flags)
        for host in range(self.hosts):
            self.start(host, "--nproc-per-node", str(2 // self.hosts), *self.program)
        self.train()

    def until(self, ready: Callable[[], object]) -> None:
        wait_for(ready, DEADLINE_S, self.output, process=self.agents[0])

    def step(self) -> int:
        return reached(self.folder)

    def train(self) -> None:
        goal = self.step() + 5
        self.until(lambda: self.step() >= goal)

    def order(self, fault: str, place: str = "step", rank: int = 1) -> None:
        (self.folder / "order").write_text(fault)
        (self.folder / "order").rename(self.folder / f"{place}-{rank}")

    @contextlib.contextmanager
    def recovering(self) -> Iterator[None]:
        before = len(self.events("recovery"))
        yield
        self.until(lambda: self.events("recovery")[before:])
        self.train()

    def survive(self, fault: str) -> None:
        with self.recovering():
            self.order(fault)

    def standbys(self) -> set[int]:
        found = set()
        for one in self.processes(0, "host"):
            with contextlib.suppress(psutil.Error):
                if " ".join(one.cmdline()).startswith("holdfast standby"):
                    found.add(one.pid)
        return found

    def await_checkpoint(self) -> None:
        step = self.step()
        self.until(lambda: any(one["step"] > step for one in self.events("checkpoint_written")))

    def finish(self, tracebacks: int = 0) -> None:
        end_soon(self.folder)
        assert self.wait([0], DEADLINE_S) == [0], self.output()
        assert digests(self.folder, 2) == self.expected(last=self.step()), self.output()
        assert len(TRACEBACK.findall(self.output())) == tracebacks, self.output()


@pytest.fixture
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Steered]:
    """The folder has a short name, because loader workers create Unix sockets in it."""
    with Steered(tmp_path_factory.mktemp("job"), 1) as job:
        yield job


REASONS = {"exit": "exit 13", "segv": "SIGSEGV", "hang": "hung", "loop": "hung", "kill-worker": "exit 1"}


def fail_in_each_way(job: Steered) -> None:
    for fault in REASONS:
        job.survive(fault)


def delay_the_news(job: Steered) -> None:
    job.survive("raise-after-cleanup")
    job.send(job.processes(0, "coordinator"), signal.SIGSTOP)
    job.survive("kill")
    job.order("kill", place="setup")
    job.survive("kill")


def lose_each_service(job: Steered) -> int:
    """A rank dies after each, and at last together with the manager. Returns the number of the earlier deaths."""
    killed = [(what, signal.SIGKILL) for what in ("coordinator", "manager", "saver", "zygote")]
    faults = [*killed, ("coordinator", signal.SIGSTOP), ("manager", signal.SIGSTOP)] if LONG else killed
    for what, number in faults:
        job.await_checkpoint()
        (old,) = job.processes(0, what)
        job.send([old], number)
        known = job.standbys()
        job.until(lambda what=what, old=old: job.processes(0, what) not in ([], [old]))
        if what == "zygote":
            job.until(lambda known=known: job.standbys() - known)
        job.await_checkpoint()
        job.survive("kill")
    job.await_checkpoint()
    with job.recovering():
        rank = psutil.Process(int((job.folder / "pid-1").read_text()))
        job.send([*job.processes(0, "manager"), rank], signal.SIGKILL)
    return len(faults)


FAULTS = {"rank": fail_in_each_way, "late-news": delay_the_news, "connection": lambda job: job.survive("disconnect")}
SCENARIOS = {
    "trainer": FAULTS,
    "ddp": FAULTS,
    "fsdp": {"late-news": delay_the_news},
    # These have one loop: without its snapshot manager, a job reads the result of an earlier loop from disk.
    **{f"{api} {' '.join(SAVING)}": {"services": lose_each_service} for api in APIS},
}


@pytest.fixture(scope="module")
def scenario(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Scenarios:
    def run(variant: str, faults: dict) -> Record:
        with Steered(tmp_path_factory.mktemp("job"), 1) as job:
            job.begin(variant, flags=("workers", "second-loop") if variant in APIS else ())
            record = inject_in_turn(job, faults, job.log, job.output)
            job.finish(tracebacks=sum(len(TRACEBACK.findall(one.output)) for one in record.episodes.values()))
            return record

    return Scenarios(pytestconfig, SCENARIOS, run)


@pytest.mark.parametrize("api", long_except(APIS, "ddp"))
def test_a_rank_may_exit_crash_hang_or_lose_its_data_worker(scenario: Scenarios, api: str) -> None:
    episode, _ = scenario(api, "rank")
    lost = [(one["rank"], one["reason"].partition(" in ")[0]) for one in episode.of("rank_lost")]
    assert lost == [(1, reason) for reason in REASONS.values()], episode.output
    assert "rank 1: RuntimeError: DataLoader worker" in episode.output
    assert "rank 0: " not in episode.output
    assert len(TRACEBACK.findall(episode.output)) == 1, episode.output


@pytest.mark.parametrize("variant", long_except(VARIANTS, "ddp"))
def test_only_the_failed_rank_is_blamed_when_the_news_is_late(scenario: Scenarios, variant: str) -> None:
    episode, _ = scenario(variant, "late-news")
    assert re.findall(r"\] (rank \d: .*)", episode.output) == ["rank 1: ValueError: its own error"]
    assert set(episode.of("rank_lost", "rank")) == {1}, episode.output
    assert len(TRACEBACK.findall(episode.output)) == 1, episode.output


@pytest.mark.parametrize("api", long_except(APIS, "ddp"))
def test_a_broken_connection_is_survived(scenario: Scenarios, api: str) -> None:
    episode, _ = scenario(api, "connection")
    assert bool(episode.of("rank_lost")) == (api != "trainer")
    assert len(TRACEBACK.findall(episode.output)) == int(api != "trainer"), episode.output


@pytest.mark.parametrize("api", long_except(APIS, "ddp"))
def test_each_service_is_replaced_and_a_rank_may_die_afterwards(scenario: Scenarios, api: str) -> None:
    episode, _ = scenario(f"{api} {' '.join(SAVING)}", "services")
    from_disk = ["disk" in sources for sources in episode.of("recovery", "sources")]
    assert from_disk == [False] * episode.seen + [True], episode.output
    assert not TRACEBACK.search(episode.output), episode.output


@pytest.mark.parametrize("api", long_except(APIS, "trainer"))
def test_a_replacement_that_exits_with_0_fails_the_job(job: Steered, api: str) -> None:
    job.begin(api, "--checkpoint-dir", "saved", flags=("finish-when-replaced",))
    job.order("kill")
    assert job.wait([0], DEADLINE_S) == [1], job.output()
    assert job.output().count("the setup of rank 1 failed, and is tried again") == 3
    assert re.search(r"rank 1 exited with code 0 .* sys.exit\(\) at steered.py:\d+", job.output())
    assert not TRACEBACK.search(job.output()), job.output()
    assert list(job.folder.glob("host0/saved/step-*/COMMIT"))


@pytest.mark.parametrize("api", long_except(APIS, "ddp"))
def test_a_killed_agent_leaves_a_checkpoint_and_no_process(job: Steered, api: str) -> None:
    job.begin(api, *SAVING)
    job.await_checkpoint()
    agent, *others = job.processes(0, "host")
    job.send([agent], signal.SIGKILL)
    assert psutil.wait_procs(others, DEADLINE_S)[1] == []
    saved = [int(path.parent.name.removeprefix("step-")) for path in job.folder.glob("host0/saved/step-*/COMMIT")]
    assert max(saved) >= job.step() - 3


@pytest.mark.long
def test_ranks_of_a_superseded_restart_print_no_traceback(tmp_path: Path) -> None:
    with Steered(tmp_path, 2) as job:
        job.begin("ddp")
        for rank, place in itertools.product(range(2), ("start", "setup")):
            job.order("kill-later", place, rank)
            job.survive("kill")
        job.finish()
        assert {one["reason"] for one in job.events("rank_lost")} == {"SIGKILL"}, job.output()


@pytest.mark.parametrize("api", APIS)
@pytest.mark.long
def test_two_devices_with_different_errors_on_one_line_are_both_excluded(tmp_path: Path, api: str) -> None:
    with Steered(tmp_path, 2) as job:
        job.begin(api, "--host-lease", "30")
        for host, error in ((1, "unspecified launch failure"), (2, "an illegal memory access was encountered")):
            job.start(host + 1, "--spare", "--node-rank", "1", *job.program)
            job.until(lambda host=host: "ready to take ranks" in job.output(host + 1))
            (tmp_path / "broken").write_text(error)
            (tmp_path / "broken").rename(tmp_path / f"host{host}/broken")
            job.until(lambda host=host: len(job.events("device_excluded")) == host)
        job.finish(tracebacks=2)
        assert [one["host"] for one in job.events("device_excluded")] == [1, 2]


@pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")
@pytest.mark.parametrize(("fault", "victim"), [("kill", 0), ("cut", 0), ("freeze", 0), ("power_off", 1)])
@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.long
def test_a_lost_host_causes_no_traceback(tmp_path: Path, variant: str, fault: str, victim: int) -> None:
    api, *own = variant.split()
    with Hosts(3) as hosts:
        options = [*options_of("2+1", "spread", lease_s=10.0), *own]
        job = start_job(hosts, SCRIPT, [api, str(tmp_path)], options=options, out=False)
        wait_for(lambda: is_protected(job) and (tmp_path / "reached-0-5").exists(), DEADLINE_S, job.tails)
        if fault == "freeze":
            for pid in hosts[victim].pids():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP)
        else:
            getattr(hosts[victim], fault)()
        wait_for(lambda: count(job, "recovery"), DEADLINE_S, job.tails, process=job.processes[2])
        (tmp_path / "hurry").touch()
        ended = job.wait(DEADLINE_S, only={0, 1, 2} - {victim})
    assert ended.code == 0, ended.err
    assert not TRACEBACK.search(ended.err), ended.err
    assert digests(tmp_path, 3) == unbroken(api, 3)
