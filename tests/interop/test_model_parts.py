"""Jobs whose ranks hold different parts of a model recover and resume with the bits of the original under torchrun."""

import importlib.util
import os
from dataclasses import replace
from pathlib import Path

import pytest

from long.host_losses import is_protected, options_of
from support import stacks, warm
from support.hosts import Hosts, HostsEnded, start_job, wait_for
from support.jobs import DEADLINE_S
from support.stacks import SHARDED, TITAN, Stack

TORCH = (*SHARDED, "torch.distributed.pipelining")
SCRIPTS = {"torch": ("model_parts.py", TORCH), "torchtitan": ("titan.py", TITAN)}
SCRIPTS["megatron"] = ("megatron_loop.py", (*TORCH, "megatron.core.models.gpt"))
JOBS = {
    "stages": ("torch", 2, ""),
    "stages_ddp": ("torch", 4, "--ddp"),
    "fsdp1_flat": ("torch", 2, "--fsdp1"),
    "fsdp1_orig": ("torch", 2, "--fsdp1 --orig-params"),
    "fsdp1_zero2": ("torch", 2, "--fsdp1 --orig-params --zero2-bf16"),
    "titan_pp_fsdp": ("torchtitan", 4, "--pipeline --no-tensor-parallel"),
    "titan_3d": ("torchtitan", 8, "--pipeline"),
    "megatron_tp": ("megatron", 2, "--tensor-parallel"),
    "megatron_fp16": ("megatron", 2, "--pipeline --fp16"),
    "megatron_zero": ("megatron", 2, "--distributed-optimizer"),
    "megatron_pp_tp": ("megatron", 4, "--pipeline --tensor-parallel --bf16"),
    "megatron_pp_zero": ("megatron", 4, "--pipeline --distributed-optimizer --bf16"),
}

pytestmark = [pytest.mark.long, pytest.mark.slow("several jobs")]
needs_hosts = pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}")


def stack_of(name: str, *more: str) -> Stack:
    package, ranks, arguments = JOBS[name]
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed: make test-interop")
    return Stack(name, name, *SCRIPTS[package], (), (*arguments.split(), *more), ranks)


@pytest.mark.parametrize("name", JOBS)
def test_a_kill_and_a_resume_from_disk_end_with_the_originals_bits(name: str, tmp_path: Path) -> None:
    stack = stack_of(name, "--steps", "7")
    original = stacks.original(stack, tmp_path / "original")
    assert len(original.files) == stack.ranks
    saving = ("--checkpoint-dir", str(tmp_path / "saved"), "--checkpoint-every", "4")
    killed = stacks.protected(stack, tmp_path / "killed", *saving, *stacks.kills(4))
    (recovery,) = killed.of("recovery")
    assert recovery["exact"], killed.output
    assert recovery["resume_step"] > 0, killed.output
    assert killed.files == original.files, killed.output
    resumed = stacks.protected(stack, tmp_path / "resumed", "--resume", str(tmp_path / "saved" / "step-00000004"))
    assert resumed.files == original.files, resumed.output


def test_stages_with_replicas_recover_exactly_with_automatic_snapshots(tmp_path: Path) -> None:
    stack = stack_of("stages_ddp")
    killed = stacks.protected(stack, tmp_path / "killed", "--snapshot-every", "auto", *stacks.kills(8))
    assert [one["exact"] for one in killed.of("recovery")] == [True], killed.output
    assert killed.files == stacks.original(stack, tmp_path / "original").files, killed.output


def test_a_resume_with_more_stages_is_refused_once(tmp_path: Path) -> None:
    stack = stack_of("stages")
    stacks.protected(stack, tmp_path / "first", "--checkpoint-dir", str(tmp_path / "saved"))
    more = stacks.protected(replace(stack, ranks=3), tmp_path / "more", "--resume", str(tmp_path / "saved"), code=2)
    assert more.output.count("its 2 ranks held different parts") == 1, more.output


def lose_host(hosts: Hosts, stack: Stack, options: list[str], nnodes: str | None = None) -> HostsEnded:
    """Kill the last host once parity covers it."""
    path = os.pathsep.join([*filter(None, [os.environ.get("PYTHONPATH")]), str(stacks.SCRIPTS)])
    env = {"PYTHONPATH": path, warm.MODULES: ",".join(stack.modules)}
    script, last = stacks.SCRIPTS / stack.script, len(hosts) - 1
    job = start_job(
        hosts, script, stack.arguments, nproc=stack.ranks // len(hosts), nnodes=nnodes, options=options, env=env
    )
    wait_for(lambda: is_protected(job), DEADLINE_S, "parity")
    hosts[last].kill()
    return job.wait(DEADLINE_S, only=set(range(last)))


@needs_hosts
@pytest.mark.parametrize(
    ("name", "steps"), [("stages_ddp", 150), ("fsdp1_orig", 150), ("titan_pp_fsdp", 12), ("megatron_pp_zero", 40)]
)
def test_a_lost_host_leaves_no_trace(name: str, steps: int, tmp_path: Path) -> None:
    stack = stack_of(name, "--steps", str(steps))
    with Hosts(2, folder=tmp_path) as hosts:
        ended = lose_host(hosts, stack, options_of("1+1", "spread", 30, 30))
    assert ended.code == 0, ended.err
    (recovery,) = [one for one in ended.events if one["event"] == "recovery"]
    assert recovery["exact"], ended.err
    assert 0 < recovery["resume_step"] < steps, ended.err
    files = {one.name: one.read_bytes() for one in ended.folder.glob("out/*")}
    assert files == stacks.original(stack, tmp_path / "original").files, ended.err


@needs_hosts
def test_an_elastic_job_refuses_to_continue_with_fewer_stages(tmp_path: Path) -> None:
    stack = replace(stack_of("stages", "--steps", "2000"), ranks=3)
    with Hosts(3, folder=tmp_path) as hosts:
        ended = lose_host(hosts, stack, [], nnodes="2:3")
    assert ended.code == 2, ended.err
    assert "its 3 ranks held different parts" in ended.err
    assert "Traceback" not in ended.err
