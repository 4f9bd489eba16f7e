"""Trains a causal language model with transformers' Trainer. The script knows nothing about Holdfast.

It has the workloads of step_cost, and takes turns with other jobs.
"""

import argparse
import resource
import time
from typing import Any

import torch
import transformers
from accelerate.state import AcceleratorState
from accelerate.utils import DistributedType
from transformers import TrainerControl, TrainerState, TrainingArguments

from holdfast.benchmarks.harness.lockstep import Gate

SAMPLES = 8192
TOKENS = 64


def allow_fsdp_on_cpus() -> None:
    """Accelerate ignores its FSDP settings unless it finds an accelerator."""
    create = AcceleratorState.__init__

    def create_with_fsdp(state: Any, *given: Any, fsdp_plugin: Any = None, **named: Any) -> None:
        create(state, *given, fsdp_plugin=fsdp_plugin, **named)
        if fsdp_plugin is not None:
            vars(state).update(distributed_type=DistributedType.FSDP, fsdp_plugin=fsdp_plugin)

    AcceleratorState.__init__ = create_with_fsdp


class Turns(transformers.TrainerCallback):
    """After the first steps, trains only when it is this job's turn.

    Holdfast commits a step after this hook, so the background work that a commit starts falls in the job's own turn.
    """

    def __init__(self, warm_steps: int) -> None:
        self._warm_steps = warm_steps
        self._gate: Gate | None = None

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object) -> None:
        if (step := state.global_step - self._warm_steps) >= 0:
            self._gate = self._gate or Gate()
            faults = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
            control.should_training_stop = not self._gate.wait(step, None, faults=faults)


def build_model(arguments: argparse.Namespace) -> torch.nn.Module:
    if arguments.workload not in ("short", "emulated"):
        return transformers.AutoModelForCausalLM.from_pretrained(arguments.model, dtype=torch.float32)
    sizes = {"hidden_size": arguments.width, "intermediate_size": 2 * arguments.width, "num_attention_heads": 2}
    layers = 16 if arguments.workload == "short" else 4
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=1000, num_hidden_layers=layers, **sizes))
    if arguments.workload == "emulated":
        model.register_forward_hook(lambda *_: time.sleep(0.08))
    return model


def build_data() -> list[dict[str, torch.Tensor]]:
    sequences = torch.randint(1000, (SAMPLES, TOKENS))
    return [{"input_ids": tokens, "labels": tokens} for tokens in sequences]


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("workload")
    parser.add_argument("--model", required=True)
    parser.add_argument("--width", type=int)
    parser.add_argument("--warm-steps", type=int)
    arguments = parser.parse_args()
    torch.manual_seed(0)
    options = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True, "ddp_find_unused_parameters": False}
    if arguments.workload == "fsdp2":
        allow_fsdp_on_cpus()
        options |= {"fsdp": True, "fsdp_config": {"version": 2}}
    settings = TrainingArguments("out", max_steps=10**5, per_device_train_batch_size=1, use_cpu=True, **options)
    model = build_model(arguments)
    transformers.Trainer(model, settings, train_dataset=build_data(), callbacks=[Turns(arguments.warm_steps)]).train()


if __name__ == "__main__":
    main()
