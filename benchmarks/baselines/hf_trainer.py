"""Trains a causal language model with transformers' Trainer. The script knows nothing about Holdfast.

The workloads of step_cost take turns with other jobs. Those of lost_time resume from their newest checkpoint: `text`
logs each completed step, and `sharded` the start of each forward pass, with the process's peak memory.
"""

from __future__ import annotations

import argparse
import resource
import time
from pathlib import Path
from typing import Any

import psutil
import torch
import transformers
from accelerate.state import AcceleratorState
from accelerate.utils import DistributedType
from transformers import TrainerControl, TrainerState, TrainingArguments

from holdfast.benchmarks.harness.lockstep import Gate, proc_bytes
from holdfast.benchmarks.harness.logged import log_step

FSDP = {
    "fsdp2": {"version": 2},
    "sharded": {"version": 2, "cpu_ram_efficient_loading": True, "state_dict_type": "SHARDED_STATE_DICT"},
}
SAVED_STEPS = {"text": range(5, 10**5, 5), "sharded": range(2, 3)}
"""The workloads of lost_time, and the steps after which --saves writes a checkpoint."""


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


class Progress(transformers.TrainerCallback):
    """Logs the steps, saves checkpoints, and waits between steps while the file `pause` exists."""

    def __init__(self, workload: str, *, saves: bool) -> None:
        self._workload = workload
        self._saves = saves

    def on_step_begin(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object) -> None:
        while Path("pause").exists():
            time.sleep(0.02)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object) -> None:
        control.should_save = self._saves and state.global_step in SAVED_STEPS[self._workload]
        if self._workload == "text":
            log_step(args.process_index, state.global_step - 1)


def log_forward_pass(trainer: transformers.Trainer) -> None:
    peak_bytes = proc_bytes([psutil.Process()], "status", "VmHWM")
    log_step(trainer.args.process_index, trainer.state.global_step, peak_bytes=peak_bytes)


def build_model(arguments: argparse.Namespace) -> torch.nn.Module:
    if arguments.workload not in ("short", "emulated"):
        return transformers.AutoModelForCausalLM.from_pretrained(arguments.model, dtype=torch.float32)
    sizes = {"hidden_size": arguments.width, "intermediate_size": 2 * arguments.width, "num_attention_heads": 2}
    layers = 16 if arguments.workload == "short" else 4
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=1000, num_hidden_layers=layers, **sizes))
    if arguments.workload == "emulated":
        model.register_forward_hook(lambda *_: time.sleep(0.08))
    return model


def build_data(arguments: argparse.Namespace) -> list[dict[str, torch.Tensor]]:
    if arguments.workload == "text":
        tokenizer = transformers.AutoTokenizer.from_pretrained(arguments.model)
        text = tokenizer(Path(argparse.__file__).read_text(), return_tensors="pt", verbose=False).input_ids[0]
        sequences = text.split(arguments.tokens)[:-1]
    else:
        sequences = torch.randint(1000, (arguments.samples, arguments.tokens))
    return [{"input_ids": tokens, "labels": tokens} for tokens in sequences]


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("workload")
    parser.add_argument("--model", required=True)
    parser.add_argument("--width", type=int)
    parser.add_argument("--warm-steps", type=int)
    parser.add_argument("--samples", type=int, default=8192)
    parser.add_argument("--tokens", type=int, default=64)
    parser.add_argument("--saves", action="store_true")
    arguments = parser.parse_args()
    torch.manual_seed(0)
    options = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True, "ddp_find_unused_parameters": False}
    use_cpu = arguments.workload != "sharded" or not torch.cuda.is_available()
    if arguments.workload in FSDP:
        allow_fsdp_on_cpus()
        options |= {"fsdp": True, "fsdp_config": FSDP[arguments.workload]}
    settings = TrainingArguments("out", max_steps=10**5, per_device_train_batch_size=1, use_cpu=use_cpu, **options)
    model = build_model(arguments)
    data = build_data(arguments)
    if arguments.workload in SAVED_STEPS:
        callback = Progress(arguments.workload, saves=arguments.saves)
    else:
        callback = Turns(arguments.warm_steps)
    trainer = transformers.Trainer(model, settings, train_dataset=data, callbacks=[callback])
    if arguments.workload == "sharded":
        model.register_forward_pre_hook(lambda *_: log_forward_pass(trainer))
    trainer.train(resume_from_checkpoint=any(Path("out").glob("checkpoint-*")) or None)


if __name__ == "__main__":
    main()
