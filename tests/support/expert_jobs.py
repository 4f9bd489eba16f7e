"""Runs scripts/expert_parallel.py under torchrun and under --protect, and compares the results."""

import sys
from functools import cache
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from holdfast.ckpt.cli.app import main
from holdfast.ckpt.tensors import load

from support import jobs

SCRIPT = Path(jobs.__file__).parent / "scripts" / "expert_parallel.py"
RANKS = {"fsdp_size=2": 2, "tp_size=2": 2, "fsdp_size=4": 4}


def write_model(folder):
    transformers = pytest.importorskip("transformers", minversion="5.27")
    torch.manual_seed(0)
    attention = {"num_attention_heads": 2, "num_key_value_heads": 2, "attention_dropout": 0.1}
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
    config = transformers.Qwen3MoeConfig(vocab_size=64, hidden_size=16, num_hidden_layers=1, **attention, **experts)
    transformers.Qwen3MoeForCausalLM(config).save_pretrained(folder)
    return folder


@cache
def under_torchrun(pretrained, layout):
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(RANKS[layout])]
    ended = jobs.execute(pretrained / layout, [*torchrun, str(SCRIPT), str(pretrained), "out", layout, "ep_size=2"])
    assert ended.code == 0, ended.err
    return ended


def protected(folder, pretrained, layout, *options, **named):
    options = ("--protect", "--checkpoint-dir", str(folder.parent / "run"), *options)
    arguments = (str(pretrained), "out", layout, "ep_size=2")
    ended = jobs.job(folder, RANKS[layout], SCRIPT, *arguments, options=options, **named)
    assert ended.code == 0, ended.err
    return ended


def reported(ended, kind, field):
    return [event[field] for event in ended.events if event["event"] == kind]


def bits(tensors):
    return {name: (tensor.shape, tensor.numpy().tobytes()) for name, tensor in tensors.items()}


def assert_same_model(ended, original):
    """Compare the ranks' weights, the last checkpoint, and its export with the Trainer's own file."""
    assert bits(ended.state_by_rank()) == bits(original.state_by_rank())
    checkpoint = ended.folder.parent / "run" / "step-00000014"
    assert bits(load(checkpoint)) == bits(load_file(original.folder / "out" / "rank-0.safetensors"))
    assert main(["export", str(checkpoint), str(ended.folder / "export")]) == 0
    (exported,) = (ended.folder / "export").glob("*.safetensors")
    assert bits(load_file(exported)) == bits(load_file(original.folder / "out/checkpoint-14/model.safetensors"))


def check_recommended_options(folder, pretrained, layout):
    """A kill and a stop, and then a second launch."""
    original = under_torchrun(pretrained, layout)
    job = (pretrained, layout, "--snapshot-every", "auto", "--resume", "latest")
    first = protected(folder / "first", *job, faults=["rank=1,step=8"], env={"STOP_AT": "9"})
    assert reported(first, "rank_lost", "rank") == [1], first.err
    assert set(reported(first, "recovery", "exact")) == {True}, first.err
    second = protected(folder / "second", *job)
    assert {path.name for path in second.folder.glob("out/checkpoint-*")} == {"checkpoint-10", "checkpoint-14"}
    assert_same_model(second, original)
