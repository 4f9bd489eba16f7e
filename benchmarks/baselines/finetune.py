"""Fine-tunes a causal language model with transformers' Trainer until it is killed. It does not call Holdfast.

Its checkpoints are transformers' own, asynchronous ones of DCP, or none.
"""

import argparse
import inspect
import time
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from torch.distributed.tensor import DTensor
from transformers import TrainerControl, TrainerState, TrainingArguments

from holdfast.benchmarks.baselines.hf_trainer import allow_fsdp_on_cpus
from holdfast.benchmarks.harness.logged import log_step
from holdfast.benchmarks.harness.own_cpu import Meter, training

TOKENS = 64
STEPS = 5000


class AsyncCheckpoints(transformers.TrainerCallback):
    """Saves with dcp.async_save, one checkpoint at a time. The script itself skips the steps before `first_step`."""

    def __init__(self, due: range) -> None:
        from holdfast.benchmarks.baselines import dcp

        self._open = dcp.Checkpoints
        self._due = due
        self._writing: Future[object] | None = None
        self.first_step = dcp.latest_step()

    def is_writing(self) -> bool:
        return self._writing is not None and not self._writing.done()

    def on_train_begin(self, *_: object, model: torch.nn.Module, optimizer: Any, **__: object) -> None:
        self._group = dist.new_group(backend="gloo")
        self._checkpoints = self._open(model, optimizer.optimizer)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object) -> None:
        step = self.first_step + state.global_step
        if step in self._due:
            self.on_train_end()
            self._writing = self._checkpoints.async_save(step, self._group)

    def on_train_end(self, *_: object, **__: object) -> None:
        if self._writing is not None:
            self._writing.result()


class BlockingCheckpoints(transformers.TrainerCallback):
    """Has transformers save these steps."""

    def __init__(self, due: range) -> None:
        self._due = due

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object) -> None:
        control.should_save = state.global_step in self._due


class StepLog(transformers.TrainerCallback):
    """Logs the end of each step, before any save of that step, with the sum of a small parameter."""

    def __init__(self, checkpoints: AsyncCheckpoints | None) -> None:
        self._checkpoints = checkpoints
        self._meter = Meter()
        self._first_step = checkpoints.first_step if checkpoints else 0
        self._update_ns = 0

    def on_pre_optimizer_step(self, *_: object, **__: object) -> None:
        self._update_ns = time.monotonic_ns()

    @training
    def on_step_end(self, args: TrainingArguments, state: TrainerState, *_: object, model: Any, **__: object) -> None:
        step = self._first_step + state.global_step
        weight = model.model.norm.weight.detach()
        weights = (weight.to_local() if isinstance(weight, DTensor) else weight).double().sum().item()
        writing = self._checkpoints is not None and self._checkpoints.is_writing()
        log_step(args.process_index, step, update_ns=self._update_ns, writing=writing, weights=weights)
        self._meter.step_ended(step)


class Rows(torch.utils.data.Dataset):
    def __init__(self, rows: torch.Tensor) -> None:
        self._rows = rows

    def __len__(self) -> int:
        return len(self._rows)

    @training
    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        return {"input_ids": self._rows[index], "labels": self._rows[index]}


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("model")
    parser.add_argument("--fsdp2", action="store_true")
    parser.add_argument("--saves", choices=["none", "transformers", "dcp"], default="none")
    parser.add_argument("--first-save", type=int, default=STEPS)
    parser.add_argument("--save-steps", type=int, default=1)
    arguments = parser.parse_args()
    transformers.set_seed(0)
    due = range(arguments.first_save, STEPS, arguments.save_steps)
    if any(Path("output").glob("checkpoint-*")) or Path("latest").exists():
        due = range(0)  # The restart is timed without a save.
    checkpoints = AsyncCheckpoints(due) if arguments.saves == "dcp" else None
    first_step = checkpoints.first_step if checkpoints else 0
    if arguments.fsdp2:
        allow_fsdp_on_cpus()
    settings = TrainingArguments(
        "output",
        max_steps=STEPS - first_step,
        per_device_train_batch_size=1,
        lr_scheduler_type="constant",
        train_sampling_strategy="sequential",
        save_strategy="no",
        save_total_limit=2,
        ddp_find_unused_parameters=False,
        use_cpu=True,
        disable_tqdm=True,
        **({"fsdp": True, "fsdp_config": {"version": 2}} if arguments.fsdp2 else {}),
    )
    model = transformers.AutoModelForCausalLM.from_pretrained(arguments.model, dtype=torch.float32)
    for function in (inspect.unwrap(type(model).forward), torch.autograd.backward):
        training(function)
    rows = torch.randint(model.config.vocab_size, (STEPS * settings.world_size, TOKENS))
    callbacks = [StepLog(checkpoints)]
    callbacks += {"none": [], "transformers": [BlockingCheckpoints(due)], "dcp": [checkpoints]}[arguments.saves]
    data = Rows(rows[first_step * settings.world_size :])
    trainer = transformers.Trainer(model, settings, train_dataset=data, callbacks=callbacks)
    trainer.train(resume_from_checkpoint=any(Path("output").glob("checkpoint-*")) or None)


if __name__ == "__main__":
    main()
