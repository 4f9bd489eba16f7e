"""One process or host is killed or frozen while a job starts: the job recovers, or every host exits with a reason.

Two combinations always run. HOLDFAST_LONG adds a sample of the others, and STARTUP_FAULTS=all runs all of them.
"""

import itertools
import os
import random
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
import torch

from holdfast.ckpt.tensors import load
from holdfast.launcher.agent.rendezvous import store_deadlines as store
from holdfast.proto.errors import TryAgain

from support import jobs
from support.hosts import wait_for
from support.loopback import LoopbackJob
from support.variants import long_except

HELPERS = Path(__file__).resolve().parents[1] / "support"
DEADLINE_S = 150.0
GATE = (HELPERS / "scripts" / "startup_gate.py").read_text()
SCRIPTS = {"trainer": "hostjob.py", "protect": "ddpjob.py"}
STAGES = ("services", "zygote", "script")
"""The victim's host has just begun to start its services; its zygote imports; its rank has not yet protected itself."""
VICTIMS = ("host", "agent", "coordinator", "manager", "protector", "zygote", "rank")
ALL = [
    "-".join(case)
    for case in itertools.product(SCRIPTS, STAGES, VICTIMS, ("first", "second"), ("killed", "frozen"))
    if (case[2] != "rank" or case[1] == "script") and (case[2] != "zygote" or case[1] == "zygote")
]
KNOWN = {
    "trainer-zygote-host-second-killed": 0,
    "trainer-script-coordinator-first-killed": 0,
    "trainer-script-rank-second-frozen": 0,
    "protect-script-host-second-killed": 75,
    "trainer-services-host-first-frozen": 75,
}
"""With the exit code of the hosts that are left."""
MORE = ALL if os.environ.get("STARTUP_FAULTS") else random.Random(0).sample(ALL, 8 * ("HOLDFAST_LONG" in os.environ))


def start(job: LoopbackJob, script: str, stage: str, victim: int) -> Path:
    """Start two hosts, and return the file that blocks the victim's host at that stage for as long as it exists."""
    text = (HELPERS / "scripts" / SCRIPTS[script]).read_text()
    main = 'if __name__ == "__main__":'
    (job.folder / "train.py").write_text(text.replace(main, GATE + main) if stage != "zygote" else text)
    options = ["--host-wait", "8", "--host-lease", "6"]
    gate = job.folder / f"host{victim}" / "gate"
    gate.parent.mkdir()
    gate.touch()  # services cannot be blocked, so then it blocks the rank, and the job cannot start before the fault
    for host in range(2):
        preload = ["--preload", "startup_gate"] if (host, stage) == (victim, "zygote") else []
        arguments = [str(job.folder / "train.py"), "--steps", "6", "--out", str(job.folder / "out")]
        job.start(host, *options, *preload, *arguments)
    return gate


@pytest.mark.slow("two hosts start, and deadlines run out")
@pytest.mark.parametrize(
    "case",
    long_except(
        dict.fromkeys([*KNOWN, *MORE]), "trainer-zygote-host-second-killed", "protect-script-host-second-killed"
    ),
)
def test_a_single_fault_during_the_start_up_ends_in_a_recovery_or_an_exit_with_a_reason(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script, stage, what, which, how = case.split("-")
    victim = ("first", "second").index(which)
    if stage == "zygote":
        monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(HELPERS / "scripts"), os.environ.get("PYTHONPATH", "")]))
    with LoopbackJob(tmp_path, 2) as job:
        gate = start(job, script, stage, victim)
        waits = gate.with_name("waits")
        if stage == "services":
            first = "coordinator" if what in ("host", "agent") else what
            wait_for(lambda: job.processes(victim, first), DEADLINE_S, f"the {first}")
        else:
            wait_for(lambda: waits.exists() and len(job.events("host_joined")) == 2, DEADLINE_S, "the gate")
        if stage != "services" and script == "trainer":
            wait_for(lambda: job.events("fence"), DEADLINE_S, "the other host's rank")
        gated = what in ("rank", "zygote")
        struck = [psutil.Process(int(waits.read_text()))] if gated else job.processes(victim, what)
        assert struck
        job.send(struck, signal.SIGKILL if how == "killed" else signal.SIGSTOP)
        gate.unlink(missing_ok=True)
        left = [host for host in range(2) if host != victim or what not in ("host", "agent")]
        codes = job.wait(left, DEADLINE_S)
        said = [errors(job, host) for host in left]
        print("OUTCOME", case, codes, said)
        for code, lines in zip(codes, said, strict=True):
            assert (code, len(lines)) in [(0, 0), (75, 1), *([(1, 1)] if what == "rank" else [])], job.output()
        assert case not in KNOWN or set(codes) == {KNOWN[case]}, job.output()
        if 0 in codes:
            assert len([*(tmp_path / "out").glob("*.json")]) == 2, "both ranks have trained to the end"


# ---- a rank dies on the way to its first step ------------------------------------------------------------

MOMENTS = ("AgentLink.__init__", "Lease.__init__", "Lease.watch", "Member.join", "Member.restored")
"""Before its hello, between its hellos to the agent and to the coordinator (twice), and while it joins."""
DEATHS = ["-".join(case) for case in itertools.product(("protect", "trainer"), MOMENTS, ("killed", "raises"), "12")]


def plain_weights() -> dict[str, torch.Tensor]:
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(3):
        torch.nn.functional.mse_loss(model(torch.ones(4)), torch.zeros(4)).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.state_dict()


@pytest.mark.parametrize("case", long_except(DEATHS, "protect-Lease.__init__-killed-1"))
def test_a_rank_that_dies_before_its_first_step_is_replaced_or_ends_the_job(case: str, tmp_path: Path) -> None:
    api, function, how, ranks = case.split("-")
    script = HELPERS / "scripts" / "dies_early.py"
    ended = jobs.job(tmp_path, int(ranks), script, api, function, how, options=("--checkpoint-dir", "saved"))
    assert (tmp_path / "died").exists(), ended.err
    # A rank that has not greeted its agent is torchrun's, unless another one has.
    may_fail = how == "raises" or function == MOMENTS[0]
    if may_fail and ended.code:
        assert (ended.code, len(ended.errors)) == (1, 1), ended.err
        assert how == "killed" or "a name of a newer torch" in ended.err
    elif (api, ranks) == ("trainer", "1") and function in MOMENTS[1:4]:  # No other rank vouches for its initial state.
        assert (ended.code, len(ended.errors)) == (75, 1), ended.err
    else:
        assert (ended.code, how) == (0, "killed"), ended.err
        torch.testing.assert_close(load(tmp_path / "saved"), plain_weights(), rtol=0, atol=0)


# ---- the rendezvous' host is frozen before the first connection ------------------------------------------


def errors(job: LoopbackJob, host: int) -> list[str]:
    return [line for line in job.output(host).splitlines() if "holdfast: error:" in line]


@pytest.mark.parametrize(
    "options", ["--rdzv-conf timeout=2", "--rdzv-backend c10d --rdzv-conf join_timeout=2"], ids=["static", "c10d"]
)
def test_a_host_gives_up_on_a_rendezvous_that_accepts_and_never_answers(options: str, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as frozen, LoopbackJob(tmp_path, 2) as job:
        endpoint = f"127.0.0.1:{frozen.getsockname()[1]}"
        job.start(1, "--rdzv-endpoint", endpoint, *options.split(), os.devnull)
        assert job.wait([1], DEADLINE_S) == [75], job.output()
        (line,) = job.output().splitlines()
        assert f"{endpoint} did not answer within 2 s" in line


def test_the_first_connection_of_torchs_own_backend_has_the_join_timeout_too(monkeypatch: pytest.MonkeyPatch) -> None:
    from torch.distributed.elastic.rendezvous import RendezvousParameters, static_tcp_rendezvous
    from torch.distributed.elastic.rendezvous import c10d_rendezvous_backend as c10d

    for backend in (c10d, static_tcp_rendezvous):
        monkeypatch.setattr(backend, "TCPStore", backend.TCPStore)  # restores it afterwards
    store.bound_connecting(1)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        endpoint = f"127.0.0.1:{frozen.getsockname()[1]}"
        # Waiting for the store's read timeout would hang the test.
        parameters = RendezvousParameters("c10d", endpoint, "job", 2, 2, is_host=False, read_timeout=86_400)
        with pytest.raises(TryAgain, match="did not answer within 1 s"):
            c10d.create_backend(parameters)


# ---- ranks fail or wait before any has reached protect() -------------------------------------------------

EARLY = """
import os, pathlib, time
import torch.distributed as dist

def main():
    plan = os.environ["PLAN"].split("/")[int(os.environ["RANK"])]
    for action in plan.split():
        if action == "init":
            dist.init_process_group("gloo")
        elif action == "barrier":
            dist.barrier()
        elif action == "ready":
            pathlib.Path("ready").touch()
        elif action == "sleep":
            time.sleep(600)
        elif action == "work":
            until = time.monotonic() + 10
            while time.monotonic() < until:
                pass
            pathlib.Path("worked").touch()
        elif action == "raise":
            raise ValueError("a bug in the script")
        elif action == "gate":
            while not pathlib.Path("gate").exists():
                time.sleep(0.05)
        elif action == "loop":
            import holdfast, torch
            next(iter(holdfast.protect(torch.nn.Linear(1, 1)).steps(until=1)))
        elif action == "protect":
            import holdfast
            holdfast.protect()
"""


def start_early(job: LoopbackJob, form: str, *options: str) -> None:
    """`form`: the script calls protect() in its own "file", in an "imported" module, or in one under "-m"."""
    (job.folder / "library.py").write_text(EARLY)
    (job.folder / "train.py").write_text((EARLY if form == "file" else "from library import main") + "\nmain()\n")
    program = ["-m", "train"] if form == "-m" else [str(job.folder / "train.py")]
    for host in range(2):
        job.start(host, "--host-wait", "3", *options, *program)


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LoopbackJob]:
    """Two hosts whose ranks find modules in the job's folder."""
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(tmp_path), os.environ.get("PYTHONPATH", "")]))
    with LoopbackJob(tmp_path, 2) as started:
        yield started


def lose(job: LoopbackJob, victim: int, how: signal.Signals) -> None:
    ready = [job.folder / f"host{host}" / "ready" for host in range(2)]
    wait_for(lambda: all(map(Path.exists, ready)) and len(job.events("host_joined")) == 2, DEADLINE_S, "the ranks")
    job.send(job.processes(victim, "host"), how)


RAISES, WAITS = ("init ready barrier protect", "init ready sleep"), ("ready init protect", "ready sleep")
"""What the surviving rank and the victim's rank do."""


@pytest.mark.slow("two hosts start, and deadlines run out")
@pytest.mark.parametrize(
    ("form", "plans", "victim", "how", "options"),
    [
        ("file", RAISES, 0, signal.SIGKILL, ""),
        pytest.param("imported", WAITS, 1, signal.SIGKILL, "", marks=pytest.mark.long),
        pytest.param("imported", RAISES, 1, signal.SIGKILL, "", marks=pytest.mark.long),
        pytest.param("file", RAISES, 0, signal.SIGKILL, "--max-restarts 2", marks=pytest.mark.long),
        pytest.param("-m", WAITS, 0, signal.SIGSTOP, "", marks=pytest.mark.long),
        pytest.param("-m", WAITS, 0, signal.SIGKILL, "--max-restarts 2", marks=pytest.mark.long),
        pytest.param(
            "imported", WAITS, 1, signal.SIGSTOP, "--max-restarts 2 --rdzv-conf timeout=20", marks=pytest.mark.long
        ),
    ],
)
def test_a_host_whose_rank_raises_or_waits_because_another_host_is_lost_exits_with_75(
    job: LoopbackJob,
    monkeypatch: pytest.MonkeyPatch,
    form: str,
    plans: tuple[str, str],
    victim: int,
    how: signal.Signals,
    options: str,
) -> None:
    monkeypatch.setenv("PLAN", "/".join(plans if victim else reversed(plans)))
    start_early(job, form, *options.split())
    lose(job, victim, how)
    assert job.wait([1 - victim], DEADLINE_S) == [75], job.output()
    (line,) = errors(job, 1 - victim)
    print("OUTCOME", line)
    assert ("a rank of this host then failed" in line) == (plans is RAISES and not options)


@pytest.mark.slow("two hosts start, and deadlines run out")
@pytest.mark.parametrize(
    ("form", "plan"),
    [
        ("file", "init protect/raise"),
        pytest.param("file", "init raise/init barrier", marks=pytest.mark.long),
        pytest.param("imported", "raise/init protect", marks=pytest.mark.long),
    ],
)
def test_an_error_of_the_script_on_one_host_exits_with_1_on_all(
    job: LoopbackJob, monkeypatch: pytest.MonkeyPatch, form: str, plan: str
) -> None:
    monkeypatch.setenv("PLAN", plan)
    start_early(job, form)
    assert job.wait([0, 1], DEADLINE_S) == [1, 1], job.output()
    assert "a bug in the script" in job.output()


@pytest.mark.slow("two hosts start")
def test_a_host_does_not_wait_to_restart_with_one_whose_rank_has_reached_protect(
    job: LoopbackJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PLAN", "init gate loop/init raise")
    start_early(job, "file", "--max-restarts", "2")
    wait_for(lambda: "failed (exitcode: 1)" in job.output(1), DEADLINE_S, "the second host's failure")
    (job.folder / "host0" / "gate").touch()
    assert job.wait([1], DEADLINE_S) == [75], job.output()
    (line,) = errors(job, 1)
    assert "those of another host have reached protect()" in line


@pytest.mark.long
@pytest.mark.slow("a rank works for longer than --host-wait")
def test_ranks_that_work_without_the_lost_host_are_left_alone(
    job: LoopbackJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PLAN", "ready work/ready sleep")
    start_early(job, "imported")
    lose(job, 1, signal.SIGKILL)
    worked = job.folder / "host0" / "worked"
    wait_for(lambda: worked.exists() or job.agents[0].poll() is not None, DEADLINE_S, "the end of the rank")
    assert worked.exists(), job.output()
