"""Jobs under faults end bit-identical to the uninterrupted run, and only the affected ranks are replaced."""

import contextlib
import functools
import os
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import psutil
import pytest

from holdfast.benchmarks.testing.final_state import put_together
from holdfast.benchmarks.testing.report import lines
from holdfast.benchmarks.testing.scripted_faults import LAYOUTS, SCRIPT, FaultedRun, plan_faults, run_job, verify
from holdfast.ckpt.memory.client import ManagerClient
from holdfast.ckpt.saver.step_selection import common, holdings
from holdfast.launcher import job_registry as registry
from holdfast.proto.errors import PeerLost

from support import warm
from support.jobs import DEADLINE_S
from support.scenarios import Record, Scenarios, inject_in_turn
from support.variants import long_except
from support.waiting import wait_for


@functools.cache
def unbroken(layout: str) -> FaultedRun:
    """The reference run of a layout."""
    run = run_job(layout, popen=warm.Popen)
    assert run.code == 0, run.output
    return run


@pytest.mark.slow("kills at every point of a step, and the unbroken run that they share")
@pytest.mark.parametrize("layout", long_except(LAYOUTS, "DP=2xPP=2"))
def test_seeded_kills_at_every_point_end_bit_identical_to_the_uninterrupted_run(layout: str) -> None:
    faults = plan_faults(11, layout, 9)
    run = run_job(layout, faults, popen=warm.Popen)
    assert verify(run, unbroken(layout), faults) == [], run.output
    assert len(run.recoveries()) >= 5
    assert all(event["exact"] for event in run.recoveries())


@pytest.mark.long
def test_layouts_agree_with_each_other() -> None:
    import torch

    one = put_together(unbroken("PP=4").state.items())
    for layout in LAYOUTS:
        other = put_together(unbroken(layout).state.items())
        assert one.keys() == other.keys(), layout
        assert [name for name in one if not torch.equal(one[name], other[name])] == [], layout


def test_a_difference_of_one_bit_is_noticed() -> None:
    run = unbroken("PP=4")
    name = next(name for name, tensor in run.state.items() if tensor.is_floating_point() and tensor.dim())
    changed = run.state[name].clone()
    changed.view(-1)[0] = changed.view(-1)[0].nextafter(changed.new_tensor(9.0))
    broken = FaultedRun(0, "", run.events, {**run.state, name: changed}, 0.0)
    assert verify(broken, run, []) != []


def test_every_kind_of_fault_is_detected_and_survived() -> None:
    kinds = {
        "stop": "stopped",
        "hang": "hung in backward",
        "loop": "hung in backward",
        "raise": "exit 1",
        "segv": "SIGSEGV",
        "exit": "exit 13",
    }
    faults = [f"rank={n % 4},step={5 + 6 * n},at=backward:3,kind={kind}" for n, kind in enumerate(kinds)]
    run = run_job("PP=4", faults, popen=warm.Popen)
    assert verify(run, unbroken("PP=4"), faults) == [], run.output
    lost = [event["reason"] for event in run.events if event["event"] == "rank_lost"]
    assert [reason for reason, told in zip(kinds.values(), lost, strict=True) if reason not in told] == [], lost


# ---- the other processes of a job


class Live:
    """A running job to observe and inject faults into."""

    def __init__(self, folder: Path, *options: str) -> None:
        self.folder = folder
        self.name = f"live-{os.getpid()}-{time.monotonic_ns() % 10**9}"
        self.events_path = folder / "events.jsonl"
        command = [
            sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", "4", "--standbys", "1",
            "--job-id", self.name, "--events", str(self.events_path), *options,
            str(SCRIPT), "--preset", "nano", "--steps", "1000000",
            "--microbatches", "4", "--microbatch-size", "2", "--context", "32", "--stages", "4",
            "--step-log", str(folder / "steps.jsonl"), "--out", str(folder / "state"),
        ]  # fmt: skip
        self.output = (folder / "output.txt").open("wb")
        self.process = warm.Popen(
            command, stdin=subprocess.DEVNULL, stdout=self.output, stderr=subprocess.STDOUT, cwd=folder
        )

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in lines(self.events_path) if event["event"] == kind]

    def await_step(self, step: int) -> None:
        self.await_(lambda: any(line["step"] >= step for line in lines(self.folder / "steps.jsonl")), f"step {step}")

    def last_step(self) -> int:
        return max((line["step"] for line in lines(self.folder / "steps.jsonl")), default=0)

    def await_(self, ready: Any, what: str) -> None:
        output = self.folder / "output.txt"
        wait_for(ready, DEADLINE_S, lambda: f"{what}: {output.read_text()[-3000:]}", process=self.process)

    def pid_of(self, rank: int) -> int:
        return int([event for event in self.events("rank_started") if event["rank"] == rank][-1]["pid"])

    def members(self) -> list[psutil.Process]:
        """Every process of the job except the agent, found by ancestry, environment or arguments."""
        found = []
        descendants = set()
        if self.process.poll() is None:
            descendants = {p.pid for p in psutil.Process(self.process.pid).children(recursive=True)}
        for process in psutil.process_iter():
            try:
                ours = self.name in (process.environ().get("HOLDFAST_JOB"), *" ".join(process.cmdline()).split())
                ours = ours or process.pid in descendants
                if ours and process.pid != self.process.pid and process.status() != psutil.STATUS_ZOMBIE:
                    found.append(process)
            except psutil.NoSuchProcess, psutil.AccessDenied:
                continue
        return found

    def manager(self) -> tuple[psutil.Process, str]:
        """The snapshot manager, and the name of its socket, which its successors use too."""
        (process,) = [p for p in self.members() if "holdfast.ckpt.memory.manager" in " ".join(p.cmdline())]
        return process, " ".join(process.cmdline()).partition("--socket")[2].split()[0]

    def connect(self, socket: str) -> ManagerClient:
        return ManagerClient(socket, job=self.name, token=registry.find(self.name).token, role="rank")

    def end(self) -> None:
        self.process.terminate()
        self.process.wait(DEADLINE_S)
        self.output.close()


def lose_a_rank(live: Live, rank: int) -> int:
    """Returns the last step before the loss."""
    before = live.last_step()
    recoveries = len(live.events("recovery"))
    os.kill(live.pid_of(rank), signal.SIGKILL)
    live.await_(lambda: live.events("recovery")[recoveries:], "recovery")
    live.await_step(before + 2)
    return before


def lose_the_coordinator(live: Live, how: signal.Signals) -> dict[str, Any]:
    os.kill(live.events("coordinator_started")[0]["pid"], how)
    live.await_(lambda: live.events("coordinator_restarted"), "restart of the coordinator")
    live.await_step(live.last_step() + 5)
    seen = {"recoveries": live.events("recovery"), "formed": live.events("formed")}
    command = [sys.executable, "-m", "holdfast.launcher.cli", "status", "--job", live.name]
    status = partial(subprocess.check_output, command, text=True, timeout=DEADLINE_S)
    live.await_(lambda: status().count("training") == 4, "connection of every rank to the new coordinator")
    seen["before"] = lose_a_rank(live, 1)
    return seen | {"steps": [line["step"] for line in lines(live.folder / "steps.jsonl")]}


def lose_the_manager(live: Live, how: signal.Signals) -> int:
    manager, socket = live.manager()
    manager.send_signal(how)
    live.await_(lambda: manager.pid not in {p.pid for p in live.members()}, "end of the manager")
    lost_at = live.last_step()

    def protects_again() -> bool:
        with contextlib.suppress(PeerLost), live.connect(socket) as client:
            return any(step > lost_at for step in common([holdings(client.list())], range(4)))
        return False

    live.await_(protects_again, "snapshots in the new manager")
    live.await_step(lost_at + 8)
    return lose_a_rank(live, 2)


def kill_the_agent(live: Live, *, ranks_too: bool) -> dict[str, Any]:
    live.await_(lambda: len(live.members()) >= 7, "ranks, standby, zygote, coordinator, snapshot manager")
    members = live.members()
    folders = {p for p in Path(os.environ.get("TMPDIR", "/tmp")).glob("holdfast-*") if p.is_dir()}
    victims = [live.process.pid, *([live.pid_of(rank) for rank in range(4)] if ranks_too else [])]
    for pid in victims:
        with contextlib.suppress(ProcessLookupError):  # the snapshot manager kills the ranks of a dead agent too
            os.kill(pid, signal.SIGKILL)
    _, alive = psutil.wait_procs(members, timeout=DEADLINE_S)
    # Unlike rglob(), os.walk() tolerates that other jobs remove their folders meanwhile.
    names = [name for folder in folders for _, inner, files in os.walk(folder) for name in (*inner, *files)]
    return {
        "processes": [process.cmdline() for process in (*alive, *live.members())],
        "files": [name for name in names if live.name in name],
    }


SCENARIOS = {
    how: {
        "coordinator": partial(lose_the_coordinator, how=how),
        "manager": partial(lose_the_manager, how=how),
        "agent": partial(kill_the_agent, ranks_too=how is signal.SIGKILL),
    }
    for how in (signal.SIGKILL, signal.SIGSTOP)
}


@pytest.fixture(scope="module")
def scenario(pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory) -> Scenarios:
    def run(_: signal.Signals, faults: dict) -> Record:
        live = Live(tmp_path_factory.mktemp("live"))
        try:
            live.await_step(5)
            return inject_in_turn(live, faults, lambda: lines(live.events_path), (live.folder / "output.txt").read_text)
        finally:
            live.end()

    return Scenarios(pytestconfig, SCENARIOS, run)


@pytest.mark.slow("the job of a scenario")
@pytest.mark.parametrize("how", long_except(SCENARIOS, signal.SIGSTOP))
def test_a_lost_coordinator_costs_no_step_and_the_next_rank_failure_is_survived(
    scenario: Scenarios, how: signal.Signals
) -> None:
    episode, _ = scenario(how, "coordinator")
    seen = episode.seen
    assert seen["recoveries"] == [], "training never waited for it"
    assert [event["generation"] for event in seen["formed"]] == [1]
    (recovery,) = episode.of("recovery")
    assert recovery["resume_step"] >= seen["before"] - 1
    assert recovery["generation"] == 2
    assert seen["steps"] == sorted(set(seen["steps"])), "no step was reported twice"


@pytest.mark.parametrize("how", long_except(SCENARIOS, signal.SIGSTOP))
def test_a_lost_snapshot_manager_is_replaced_and_protects_again(scenario: Scenarios, how: signal.Signals) -> None:
    episode, _ = scenario(how, "manager")
    (recovery,) = episode.of("recovery")
    assert recovery["resume_step"] >= episode.seen - 3, "the arenas were offered to the new manager"


def test_a_bit_that_flipped_in_the_newest_snapshot_of_a_lost_rank_costs_one_step_more(tmp_path: Path) -> None:
    live = Live(tmp_path, "--stop-grace", "600", "--faults", "rank=1,step=12,at=commit,kind=stop")
    try:
        live.await_step(11)
        live.await_(lambda: psutil.Process(live.pid_of(1)).status() == psutil.STATUS_STOPPED, "fault")
        with live.connect(live.manager()[1]) as client:
            half = next(held.index for held in client.list() if (held.slot, held.step) == (1, 11))
            client.open(1, half).close()  # the snapshot is sealed after this, whichever process was late
            with client.arena(1, half, 1) as mapped:
                mapped.buffer.view(mapped.buffer.read(11).entries[0])[0] ^= 1
        os.kill(live.pid_of(1), signal.SIGKILL)
        live.await_(lambda: live.events("recovery"), "recovery")
        assert live.events("recovery")[-1]["resume_step"] == 10
    finally:
        live.end()


@pytest.mark.parametrize("ranks_too", [False, pytest.param(True, marks=pytest.mark.long)])
def test_after_sigkill_of_the_agent_nothing_of_the_job_is_left(scenario: Scenarios, ranks_too: bool) -> None:
    episode, _ = scenario(signal.SIGKILL if ranks_too else signal.SIGSTOP, "agent")
    assert episode.seen == {"processes": [], "files": []}
