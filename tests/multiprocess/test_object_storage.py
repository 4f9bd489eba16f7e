"""Jobs without a shared folder save to a real S3-compatible server (SeaweedFS), and resume from it bit-identically."""

import os
import signal
import sys
from pathlib import Path

import pytest

from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.ckpt.saver.store import store_at
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.tools.verify import verify

from long.host_losses import compare
from support import jobs, object_store
from support.hosts import wait_for
from support.jobs import DEADLINE_S
from support.loopback import LoopbackJob
from support.object_store import Seaweed, download
from support.protect_jobs import LONG, SCRIPTS

seaweed = object_store.seaweed
SCRIPT = SCRIPTS / "savejob.py"
ENDLESS = ("--steps", "100000", "--step-seconds", "0.1")

PROTECTED = """
import sys, torch, holdfast
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
optimizer = torch.optim.AdamW(model.parameters())
saving = {"checkpoint_dir": sys.argv[2], "checkpoint_compression": "zstd"} if sys.argv[2:] else {}
run = holdfast.protect(model, optimizer, **saving)
print("from", run.step)
for step in run.steps(until=int(sys.argv[1])):
    model(torch.randn(2, 4)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()
print(model.weight.tolist())
"""


@pytest.mark.slow("a job of three hosts, its resumption, and the unbroken run")
@pytest.mark.parametrize("compression", ["none", "zstd"] if LONG else ["zstd"])
def test_three_hosts_are_killed_and_a_job_with_another_layout_resumes_from_their_checkpoint(
    seaweed: Seaweed, tmp_path: Path, compression: str
) -> None:
    folder = seaweed.root / "run"
    saving = ("--checkpoint-dir", str(folder), "--checkpoint-compression", compression, "--resume", "latest")
    with LoopbackJob(tmp_path, 3) as job:
        for host in range(3):
            options = ("--checkpoint-every", "4", "--redundancy", "none")
            job.start(host, *saving, *options, str(SCRIPT), *ENDLESS, "--stages", "3")
        wait_for(lambda: job.events("checkpoint_written") or job.agents[0].poll() is not None, DEADLINE_S)
        job.send([process for host in range(3) for process in job.processes(host, "host")], signal.SIGKILL)
        assert job.wait(range(3), DEADLINE_S) == [-signal.SIGKILL] * 3, job.output()
    assert not list(tmp_path.rglob("*.safetensors")), "nothing is staged on disk"
    _, path = max(committed_steps(folder).items())
    assert verify(download(path, tmp_path / "copy")) == []
    assert len([name for name in open_checkpoint(path).files if name.startswith("optim/exp_avg-")]) == 3

    store_at(folder).prepare()  # like the next job, it finishes a commit that the kill has interrupted
    step = max(committed_steps(folder))
    script = (SCRIPT, "--steps", str(step + 3))
    out = ("--replicas", "2", "--stages", "1", "--out", str(tmp_path / "again/out"))
    resumed = jobs.job(tmp_path / "again", 2, *script, *out, options=saving)
    assert resumed.code == 0, resumed.err
    assert f"step {step}\n" not in resumed.out, "it did not start from the beginning"
    assert compare(resumed, jobs.reference(tmp_path / "unbroken", *script)) == []
    assert max(committed_steps(folder)) == step + 3


@pytest.mark.long
@pytest.mark.slow("three jobs")
def test_a_protected_script_resumes_from_a_url_with_and_without_an_agent(seaweed: Seaweed, tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(PROTECTED)
    folder = seaweed.root / "run"
    first = jobs.execute(tmp_path / "first", [sys.executable, str(script), "3", str(folder)])
    second = jobs.job(tmp_path / "second", 1, script, "6", str(folder))
    third = jobs.execute(tmp_path / "third", [sys.executable, str(script), "9", str(folder)])
    unbroken = jobs.execute(tmp_path / "unbroken", [sys.executable, str(script), "9"])
    assert [one.code for one in (first, second, third)] == [0, 0, 0], first.err + second.err + third.err
    assert "from 3" in second.out
    assert third.out.splitlines() == ["from 6", unbroken.out.splitlines()[-1]]
    assert list(committed_steps(folder)) == [3, 6, 9]
    for path in committed_steps(folder).values():
        assert {one.slabs[0].codec for one in open_checkpoint(path).states.values()} == {"zstd-planes"}


@pytest.mark.long
@pytest.mark.slow("waits for the server to restart")
def test_training_and_recovery_continue_during_an_outage_and_checkpoints_resume_after_it(
    seaweed: Seaweed, tmp_path: Path
) -> None:
    folder = seaweed.root / "run"
    with LoopbackJob(tmp_path, 2) as job:

        def trained() -> int:
            return job.output(0).count("savejob: rank 0")

        for host in range(2):
            saving = ("--checkpoint-dir", str(folder), "--checkpoint-every", "10", "--redundancy", "none")
            job.start(host, *saving, str(SCRIPT), *ENDLESS, "--stages", "2")
        wait_for(lambda: job.events("checkpoint_written"), DEADLINE_S, "the first checkpoint")
        seaweed.kill()
        before = trained()
        wait_for(lambda: job.events("checkpoint_failed") and trained() > before + 30, DEADLINE_S, "training")
        os.kill(next(one["pid"] for one in reversed(job.events("rank_started")) if one["rank"] == 1), signal.SIGKILL)
        wait_for(lambda: job.events("recovery"), DEADLINE_S, "a recovery")
        before = trained()
        wait_for(lambda: trained() > before + 5, DEADLINE_S, "training after the recovery")
        seaweed.start()
        wait_for(lambda: job.events("checkpoint_written")[-1]["step"] > before, DEADLINE_S, "another checkpoint")
    assert verify(download(max(committed_steps(folder).items())[1], tmp_path / "copy")) == []
