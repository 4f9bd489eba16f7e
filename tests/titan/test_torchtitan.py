"""Unmodified torchtitan under --protect, on mock GPUs, against itself under torchrun. Run `make test-torchtitan`."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save
from torch.utils import _pytree as pytree

from holdfast.ckpt.tensors import load

from support import jobs, warm
from support.gpus import gpus_of_host
from support.hosts import wait_for
from support.loopback import LoopbackJob
from support.titan_assets import write_assets

pytestmark = pytest.mark.slow("real jobs on mock GPUs")
STEPS = 12
DEADLINE_S = 1200.0


@pytest.fixture(autouse=True)
def assets(tmp_path, monkeypatch):
    folder = write_assets(tmp_path / "assets")
    monkeypatch.setenv("TITAN_ASSETS", str(folder))
    monkeypatch.setenv("TITAN_STEPS", str(STEPS))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("CUDA_MOCK_NETWORK", "1")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent), prepend=os.pathsep)
    monkeypatch.setattr(warm, "Popen", subprocess.Popen)  # torchtitan's imports decide what a fork server may preload.
    return folder


def command(recipe, output):
    return ["-m", "torchtitan.train", "--module", "recipes", "--config", recipe, "--output-dir", str(output)]


def under_torchrun(folder, recipe, ranks):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks)]
    ended = jobs.execute(folder, [*torchrun, *command(recipe, folder / "out")], deadline_s=DEADLINE_S)
    assert ended.code == 0, ended.err[-4000:]
    return folder / "out"


def checkpoints(output):
    """Every value of each of torchtitan's own checkpoints: weights, optimizer state, averages, counters and loaders."""
    found = {}
    for folder in output.glob("checkpoint/step-*"):
        dcp_to_torch_save(folder, output / "flat.pt")
        for path, value in pytree.tree_flatten_with_path(torch.load(output / "flat.pt", weights_only=False))[0]:
            found[folder.name, pytree.keystr(path)] = (
                value.numpy().tobytes() if hasattr(value, "numpy") else repr(value)
            )
    assert {name for name, _ in found} == {"step-5", "step-10", f"step-{STEPS}"}
    return found


def differences(output, reference):
    found, expected = checkpoints(output), checkpoints(reference)
    return sorted(key for key in found.keys() | expected.keys() if found.get(key) != expected.get(key))


@pytest.mark.parametrize("recipe", ["hsdp", "pipeline"])
def test_it_keeps_its_bits_through_a_kill_and_a_lost_host(recipe, tmp_path, assets):
    output, gate = tmp_path / "out", assets / "wait-after"
    gate.write_text(str(output / "checkpoint" / "step-10"))
    options = ("--nproc-per-node", "2", "--protect", "--host-lease", "30", "--faults", "rank=1,step=8")
    with LoopbackJob(tmp_path, 2) as job:
        for host in range(2):
            job.start(host, *options, *command(recipe, output), variables=gpus_of_host(host, 2, 2))
        saved = output / "checkpoint" / "step-10" / ".metadata"
        wait_for(lambda: saved.exists() or job.agents[0].poll() is not None, DEADLINE_S, "the checkpoint of step 10")
        job.send(job.processes(1, "host"), signal.SIGKILL)
        gate.unlink()
        assert job.wait([0], DEADLINE_S) == [0], job.output()[-6000:]
        *_, killed, lost = job.events("recovery")
        assert (killed["exact"], lost["exact"]) == (True, True), job.output()[-6000:]
        assert (killed["resume_step"] >= 3, lost["resume_step"] >= 7) == (True, True)
        assert len(job.events("host_lost")) == 1
        assert "protecting Trainer of torchtitan" in job.output(0)
    assert differences(output, under_torchrun(tmp_path / "torchrun", recipe, 4)) == []


def test_averages_and_an_interrupted_asynchronous_checkpoint_survive_a_kill(tmp_path, assets):
    output, gate = tmp_path / "out", assets / "wait-after"
    gate.write_text(str(output / "checkpoint" / "step-10"))
    with LoopbackJob(tmp_path, 1) as job:
        options = ("--nproc-per-node", "2", "--protect")
        job.start(0, *options, *command("fsdp", output), meet=False, variables={"HOLDFAST_VERIFY": "passive"})
        saved = output / "checkpoint" / "step-10" / ".metadata"
        wait_for(lambda: saved.exists() or job.agents[0].poll() is not None, DEADLINE_S, "the checkpoint of step 10")
        saved.unlink()
        os.kill(job.events("rank_started")[0]["pid"], signal.SIGKILL)
        wait_for(lambda: job.events("formed")[1:], DEADLINE_S, "the recovery")
        gate.unlink()
        assert job.wait([0], DEADLINE_S) == [0], job.output()[-6000:]
        assert [(event["exact"], event["resume_step"] > 5) for event in job.events("recovery")] == [(True, True)]
        assert "Loading the checkpoint" not in job.output()
    assert differences(output, under_torchrun(tmp_path / "torchrun", "fsdp", 2)) == []


def test_two_stages_continue_as_fsdp2_alone_as_from_torchtitans_own_checkpoint(tmp_path, monkeypatch):
    output = tmp_path / "out"
    saving = ("--protect", "--checkpoint-dir", str(tmp_path / "run"), "--resume", "latest", "--no-keep-global-batch")

    def launch(recipe, ranks):
        launcher = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--nproc-per-node", str(ranks), *saving]
        ended = jobs.execute(tmp_path / recipe, [*launcher, *command(recipe, output)], deadline_s=DEADLINE_S)
        assert ended.code == 0, ended.err[-6000:]
        return ended

    monkeypatch.setenv("TITAN_DROPOUT", "0")  # Its own checkpoints have no random generators.
    monkeypatch.setenv("TITAN_STEPS", "5")
    launch("averaged_pipeline", 4)
    monkeypatch.setenv("TITAN_STEPS", str(STEPS))
    shutil.copytree(output, tmp_path / "torchrun/out")
    second = launch("fsdp", 2)
    assert "resuming from step 5" in second.err
    assert "Loading the checkpoint" not in second.out + second.err
    assert "NOT exact" not in second.err
    assert differences(output, under_torchrun(tmp_path / "torchrun", "fsdp", 2)) == []


def assert_same_experts(output, run, reference):
    """Compare torchtitan's checkpoints, and the experts in Holdfast's last one, with those under torchrun."""
    assert differences(output, reference) == []
    expected = checkpoints(reference)
    ours = load(run / f"step-{STEPS:08}")
    assert ours["layers.1.feed_forward.expert_bias_E"].any()
    assert {len(tensor) for name, tensor in ours.items() if "routed_experts" in name} == {8}
    assert [name for name in ours if ours[name].numpy().tobytes() != expected[f"step-{STEPS}", f"[{name!r}]"]] == []


def test_expert_parallelism_keeps_its_bits_through_a_kill_and_a_second_launch(tmp_path, assets):
    output, gate, run = tmp_path / "out", assets / "wait-after", tmp_path / "run"
    reference = under_torchrun(tmp_path / "torchrun", "experts", 2)
    options = ("--nproc-per-node", "2", "--protect", "--snapshot-every", "auto")
    options += ("--checkpoint-dir", str(run), "--resume", "latest")
    gate.write_text(str(output / "checkpoint" / "step-10"))
    with LoopbackJob(tmp_path, 1) as job:
        job.start(0, *options, "--faults", "rank=1,step=8", *command("experts", output), meet=False)
        saved = output / "checkpoint" / "step-10" / ".metadata"
        wait_for(lambda: saved.exists() or job.agents[0].poll() is not None, DEADLINE_S, "the checkpoint of step 10")
        job.agents[0].terminate()
        gate.unlink()
        job.wait([0], DEADLINE_S)
        assert [event["rank"] for event in job.events("rank_lost")] == [1], job.output()[-6000:]
        assert {event["exact"] for event in job.events("recovery")} == {True}, job.output()[-6000:]
    launcher = [sys.executable, "-m", "holdfast.launcher.cli", "run", *options]
    second = jobs.execute(tmp_path / "second", [*launcher, *command("experts", output)], deadline_s=DEADLINE_S)
    assert second.code == 0, second.err[-6000:]
    assert re.search("resuming from step (9|10|11):", second.err), second.err[-6000:]
    assert_same_experts(output, run, reference)
