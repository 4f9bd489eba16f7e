"""Parity comes back after a host's snapshot manager or protector was lost, and the job warns while it does not."""

import signal
import sys
from pathlib import Path

import pytest

from holdfast.launcher.coordinator_client import ControlClient

from support import jobs
from support.hosts import wait_for
from support.loopback import LoopbackJob
from support.variants import LONG

DEADLINE_S = 120.0
TOKEN = "0123456789abcdef" * 2  # a secret of this form is the job's token
SCRIPT = """
import hashlib, pathlib, sys, time, torch, holdfast
kind, folder = sys.argv[1], pathlib.Path(sys.argv[2])
torch.manual_seed(0)
x = torch.randn(48, 8)

def pace(step):  # ever slower towards the end, which must not come before the test's faults
    time.sleep(0.0 if (folder / "hurry").exists() else 0.1 if step < 120 else 0.4 if step < 200 else 1.5)

if kind == "trainer":
    trainer = holdfast.Trainer(
        layers=[lambda: torch.nn.Linear(8, 8)] * 2, loss=torch.nn.functional.mse_loss, optimizer=torch.optim.AdamW,
        data=torch.utils.data.TensorDataset(x, x.sin()), microbatch_size=2, microbatches=2, stages=2,
    )
    for step in trainer.steps(until=STEPS):
        pace(step.run().step)
    rank, state = trainer.rank, trainer.final_state()
else:
    torch.distributed.init_process_group("gloo")
    rank, model = torch.distributed.get_rank(), torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    optimizer = torch.optim.AdamW(model.parameters())
    for step, batch in holdfast.protect(model, optimizer).batches(x[rank::2].split(4), until=STEPS):
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        pace(step)
    state = model.state_dict()
digest = hashlib.sha256(b"".join(state[name].numpy().tobytes() for name in sorted(state)))
(folder / f"digest{rank}").write_text(digest.hexdigest())
""".replace("STEPS", "260")


@pytest.fixture(autouse=True)
def token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOLDFAST_TOKEN", TOKEN)


def start(job: LoopbackJob, kind: str) -> None:
    (job.folder / "train.py").write_text(SCRIPT)
    for host in range(2):
        job.start(host, str(job.folder / "train.py"), kind, str(job.folder))
    wait_for(lambda: job.events("protected"), DEADLINE_S, "the first parity")


def steps(job: LoopbackJob) -> tuple[int, int]:
    """The newest step, and the newest one with parity."""
    with ControlClient(job.events("coordinator_started")[0]["address"], TOKEN) as client:
        status = client.status(10.0)
    return status["step"], status["redundancy"]["protected_step"]


def strike(job: LoopbackJob, host: int, what: str, number: signal.Signals) -> None:
    """Kill the process, and return once a step after its replacement has parity."""
    old = wait_for(lambda: job.processes(host, what), DEADLINE_S, what)
    job.send(old, number)
    wait_for(lambda: job.processes(host, what) not in ([], old), DEADLINE_S, f"the next {what}")
    step = steps(job)[0] + 8  # rank 0 reports every eighth step
    wait_for(lambda: steps(job)[1] > step, DEADLINE_S, f"parity after the loss of the {what}")


@pytest.mark.slow("two hosts lose their services one after the other, then a host; and an unbroken run")
@pytest.mark.parametrize("kind", ["trainer", pytest.param("protect", marks=pytest.mark.long)])
def test_a_host_may_be_lost_after_managers_and_parity_services_were(kind: str, tmp_path: Path) -> None:
    with LoopbackJob(tmp_path, 2) as job:
        start(job, kind)
        strike(job, 0, "manager", signal.SIGKILL)
        strike(job, 1, "protector", signal.SIGSTOP)
        if LONG:
            strike(job, 0, "protector", signal.SIGKILL)
        strike(job, 1, "manager", signal.SIGKILL)
        strike(job, 0, "manager", signal.SIGKILL)
        protected = steps(job)[1]
        job.send(job.processes(1, "host"), signal.SIGKILL)
        (tmp_path / "hurry").touch()
        assert job.wait([0], DEADLINE_S) == [0], job.output()
        (recovery,) = job.events("recovery")
        assert recovery["resume_step"] >= protected
    unbroken = tmp_path / "unbroken"
    unbroken.mkdir()
    (unbroken / "hurry").touch()
    run = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--standalone", "--nproc-per-node", "2"]
    run += ["--snapshot-every", "1000"]
    assert jobs.execute(unbroken, [*run, str(tmp_path / "train.py"), kind, str(unbroken)]).code == 0
    for name in ("digest0", "digest1"):
        assert (tmp_path / name).read_text() == (unbroken / name).read_text()


@pytest.mark.slow("protection is missing for 20 s")
def test_a_job_warns_while_its_parity_service_keeps_dying_and_reports_when_parity_is_back(tmp_path: Path) -> None:
    with LoopbackJob(tmp_path, 2) as job:
        start(job, "protect")

        def warned() -> bool:
            job.send(job.processes(1, "protector"), signal.SIGKILL)
            return bool(job.events("protection_missing"))

        wait_for(warned, DEADLINE_S, "the warning")
        wait_for(lambda: all("protection is back" in job.output(host) for host in range(2)), DEADLINE_S, "its end")
        wait_for(lambda: job.events("protection_restored"), DEADLINE_S, "the event")
        (missing,), (restored,) = job.events("protection_missing"), job.events("protection_restored")
        assert (missing["cause"], missing["seconds"] >= 20) == ("parity", True)
        assert "parity service" in missing["reason"]
        assert restored["protected_step"] > missing["protected_step"]
        assert job.output(1).count("warning: no step has been protected for") == 1
