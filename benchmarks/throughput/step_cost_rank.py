"""The training script of step_cost.py: transformers' Trainer, which knows nothing of Holdfast."""

from __future__ import annotations

import argparse
import resource
import time
from typing import Any

import torch
import transformers

from holdfast.benchmarks.baselines.hf_fsdp import allow_fsdp_on_cpus
from holdfast.benchmarks.harness.lockstep import Gate


class Turns(transformers.TrainerCallback):
    """After the first steps, trains only when it is this job's turn.

    Holdfast commits a step after this hook, so the background work that a commit starts falls in the job's own turn.
    """

    def __init__(self, warm_steps: int) -> None:
        self._warm_steps = warm_steps
        self._gate: Gate | None = None

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if (step := state.global_step - self._warm_steps) >= 0:
            self._gate = self._gate or Gate()
            faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
            control.should_training_stop = not self._gate.wait(step, None, faults=faults)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("workload")
    parser.add_argument("--model", required=True)
    parser.add_argument("--width", type=int, required=True)
    parser.add_argument("--warm-steps", type=int, required=True)
    arguments = parser.parse_args()
    torch.manual_seed(0)
    options = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True, "ddp_find_unused_parameters": False}
    if arguments.workload == "fsdp2":
        allow_fsdp_on_cpus()
        options |= {"fsdp": True, "fsdp_config": {"version": 2}}
    settings = transformers.TrainingArguments(
        "out", max_steps=10**5, per_device_train_batch_size=1, use_cpu=True, **options
    )
    if arguments.workload in ("ddp", "fsdp2"):
        model = transformers.AutoModelForCausalLM.from_pretrained(arguments.model, dtype=torch.float32)
    else:
        sizes = {"hidden_size": arguments.width, "intermediate_size": 2 * arguments.width, "num_attention_heads": 2}
        layers = 16 if arguments.workload == "short" else 4
        model = transformers.LlamaForCausalLM(
            transformers.LlamaConfig(vocab_size=1000, num_hidden_layers=layers, **sizes)
        )
    if arguments.workload == "emulated":
        model.register_forward_hook(lambda *_: time.sleep(0.08))
    data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(1000, (8192, 64))]
    transformers.Trainer(model, settings, train_dataset=data, callbacks=[Turns(arguments.warm_steps)]).train()


if __name__ == "__main__":
    main()
