"""The README's command, word for word and in fresh processes, gives torchrun's result through a kill and a requeue."""

from __future__ import annotations

import json
import sys

import pytest

from holdfast.proto import exit_codes

from support import manual, stacks, warm
from support.commands import run

SCRIPT = """
import os, signal, time
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


class Failures(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        order = Path(f"fail-{state.global_step}")
        if args.process_index == 1 and order.exists():
            is_kill = order.read_text() == "kill"
            order.unlink()
            if is_kill:
                os.kill(os.getpid(), signal.SIGKILL)
            os.kill(os.getppid(), signal.SIGTERM)
        if "STOPS" in os.environ and state.global_step > 12:
            time.sleep(state.global_step - 12)  # The job must not finish before the signal takes effect.


print("SETUP RUNS", flush=True)
torch.manual_seed(0)
model = GPT2LMHeadModel(GPT2Config(n_embd=16, n_layer=2, n_head=2, vocab_size=100))
data = [{"input_ids": row, "labels": row} for row in torch.randint(100, (144, 8))]
arguments = TrainingArguments("output", max_steps=24, save_steps=5, save_total_limit=3, use_cpu=True, disable_tqdm=True)
trainer = Trainer(model=model, args=arguments, train_dataset=data, callbacks=[Failures()])
trainer.train()
trainer.save_model()
"""


def outputs(folder):
    files = (folder / "output").rglob("*")
    return {path.relative_to(folder): path.suffix == ".safetensors" and path.read_bytes() for path in files}


@pytest.mark.smoke
@pytest.mark.slow("two launches import transformers")
def test_the_readmes_command_leaves_torchruns_weights_and_files_after_a_kill_and_a_requeue(tmp_path):
    command = manual.recommended_command()
    plain = tmp_path / "plain"
    protected = tmp_path / "protected"
    for folder in (plain, protected):
        folder.mkdir()
        (folder / command[-1]).write_text(SCRIPT)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", *command[-3:]]
    with warm.Popen(torchrun, cwd=plain, env=stacks.environment(stacks.TRANSFORMERS)) as original:
        assert original.wait() == 0
    (protected / "fail-7").write_text("kill")
    (protected / "fail-12").write_text("stop")

    first = run(protected, command, code=exit_codes.AGAIN, STOPS="1")
    second = run(protected, command)

    assert any(outputs(plain).values())
    assert outputs(protected) == outputs(plain), first + second
    assert (first.count("SETUP RUNS"), second.count("SETUP RUNS")) == (4, 2), "two ranks, and again after the kill"
    logs = protected.glob("holdfast-runs/*/events.jsonl")
    events = [json.loads(line) for log in logs for line in log.read_text().splitlines()]
    assert [event["exact"] for event in events if event["event"] == "recovery"] == [True], first
    assert max(event["resume_step"] for event in events if event["event"] == "formed") >= 12, second
