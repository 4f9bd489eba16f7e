"""A torchrun script that saves its own checkpoints to HOLDFAST_MEMORY ends bit-identical to the uninterrupted run."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

from support import warm
from support.hosts import Hosts, start_job, wait_for
from support.jobs import DEADLINE_S

HELPERS = Path(__file__).parents[1] / "support"
STEPS, HURT_AT = 8, 5


def start(folder: Path, *options: str, hurt: int = 0) -> subprocess.Popen[str]:
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", "2", *options]
    script = [str(HELPERS / "scripts" / "ownsaves.py"), str(folder / "out.pt"), str(STEPS), str(hurt)]
    return warm.Popen(
        [*command, *script], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=folder,
        start_new_session=True,
    )  # fmt: skip


def ended(process: subprocess.Popen[str], code: int = 0) -> str:
    output, _ = process.communicate(timeout=DEADLINE_S)
    assert process.returncode == code, output
    return output


def same(one: Any, other: Any) -> bool:
    if isinstance(one, torch.Tensor):
        return torch.equal(one, other)
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(same(one[key], other[key]) for key in one)
    return len(one) == len(other) and all(map(same, one, other))


@pytest.fixture(scope="module")
def unbroken(tmp_path_factory: pytest.TempPathFactory) -> Any:
    folder = tmp_path_factory.mktemp("unbroken")
    ended(start(folder))
    return torch.load(folder / "out.pt")


def test_a_killed_rank_costs_only_the_steps_since_the_newest_complete_checkpoint(unbroken: Any, tmp_path: Path) -> None:
    output = ended(start(tmp_path, "--max-restarts", "1", hurt=HURT_AT))
    assert output.count(f"begins at step {HURT_AT - 1}") == 2, output
    (memory,) = re.findall(rf"step-{HURT_AT:04}.pt may be incomplete: removed from (\S+)", output)
    assert not Path(memory).exists(), "it ends with the job"
    assert same(torch.load(tmp_path / "out.pt"), unbroken)


@pytest.mark.long
def test_a_stopped_job_resumes_from_its_own_checkpoint_on_disk(unbroken: Any, tmp_path: Path) -> None:
    saving = ("--checkpoint-dir", str(tmp_path / "saved"))
    stopped = start(tmp_path, *saving, hurt=-HURT_AT)
    assert stopped.stdout is not None
    while "here" not in stopped.stdout.readline():
        assert stopped.poll() is None
    stopped.send_signal(signal.SIGTERM)
    output = ended(stopped, os.EX_TEMPFAIL)
    assert f"step-{HURT_AT - 1:04}.pt saved: " in output
    output = ended(start(tmp_path, *saving, "--resume", "latest"))
    assert output.count(f"begins at step {HURT_AT - 1}") == 2, output
    assert same(torch.load(tmp_path / "out.pt"), unbroken)


@pytest.mark.slow("torchrun's rendezvous takes seconds, twice, and waits for the lost host's heartbeat")
@pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")
def test_a_host_that_replaces_the_one_that_wrote_gets_its_checkpoint_from_the_mirror(unbroken: Any) -> None:
    options = ("--max-restarts", "3", "--rdzv-conf", "keep_alive_interval=2,keep_alive_max_attempt=3")
    with Hosts(3) as hosts:
        arguments = [str(hosts.folder / "out.pt"), str(STEPS), str(-HURT_AT), "1"]
        job = start_job(
            hosts, HELPERS / "scripts" / "ownsaves.py", arguments, nnodes=2, options=options, on=(0, 1), out=False
        )
        copy = f"holdfast-*/mirror-1/step-{HURT_AT - 1:04}.pt"
        wait_for(lambda: list(hosts[0].memory.glob(copy)), DEADLINE_S, "the copy")
        job.start(2)
        hosts[1].kill()
        done = job.wait(DEADLINE_S, only={0, 2})
        assert done.code == 0, done.err
        assert done.out.count(f"begins at step {HURT_AT - 1}") == 2, done.out
        assert "was reassigned to this host" not in done.err, (
            "torchrun starts the ranks of such a script, and nobody else"
        )
        assert same(torch.load(hosts.folder / "out.pt"), unbroken)
        assert not list(hosts[0].memory.glob("holdfast-*"))
