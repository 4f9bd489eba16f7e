"""Fine-tunes a causal language model with transformers' Trainer, and saves it in `model`. It does not call Holdfast.

Its checkpoints are transformers' own, asynchronous ones of DCP, or none. Each kind resumes exactly, so every job ends
with the same weights.
"""

import argparse
import time
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import transformers
from transformers import TrainerControl, TrainerState, TrainingArguments

from holdfast.benchmarks.harness.logged import log_step

TOKENS = 64


class AsyncCheckpoints(transformers.TrainerCallback):
    """Saves with dcp.async_save, one checkpoint at a time. The script itself skips the steps before `first_step`."""

    def __init__(self, every: int) -> None:
        from holdfast.benchmarks.baselines import dcp

        self._open = dcp.Checkpoints
        self._every = every
        self._writing: Future[object] | None = None
        self.first_step = dcp.latest_step()

    def is_writing(self) -> bool:
        return self._writing is not None and not self._writing.done()

    def on_train_begin(self, *_: object, model: torch.nn.Module, optimizer: Any, **__: object) -> None:
        self._group = dist.new_group(backend="gloo")
        self._checkpoints = self._open(model, optimizer.optimizer)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object) -> None:
        step = self.first_step + state.global_step
        if step % self._every == 0:
            self.on_train_end()
            self._writing = self._checkpoints.async_save(step, self._group)

    def on_train_end(self, *_: object, **__: object) -> None:
        if self._writing is not None:
            self._writing.result()


class StepLog(transformers.TrainerCallback):
    """Logs the end of each step, before any save of that step."""

    def __init__(self, checkpoints: AsyncCheckpoints | None) -> None:
        self._checkpoints = checkpoints
        self._first_step = checkpoints.first_step if checkpoints else 0
        self._update_ns = 0

    def on_pre_optimizer_step(self, *_: object, **__: object) -> None:
        self._update_ns = time.monotonic_ns()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: object) -> None:
        writing = self._checkpoints is not None and self._checkpoints.is_writing()
        log_step(args.process_index, self._first_step + state.global_step, update_ns=self._update_ns, writing=writing)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("model")
    parser.add_argument("--steps", type=int, required=True)
    parser.add_argument("--saves", choices=["none", "transformers", "dcp"], default="none")
    parser.add_argument("--save-steps", type=int, default=500)
    arguments = parser.parse_args()
    transformers.set_seed(0)
    checkpoints = AsyncCheckpoints(arguments.save_steps) if arguments.saves == "dcp" else None
    first_step = checkpoints.first_step if checkpoints else 0
    settings = TrainingArguments(
        "output",
        max_steps=arguments.steps - first_step,
        per_device_train_batch_size=1,
        lr_scheduler_type="constant",
        train_sampling_strategy="sequential",
        save_strategy="steps" if arguments.saves == "transformers" else "no",
        save_steps=arguments.save_steps,
        ddp_find_unused_parameters=False,
        use_cpu=True,
        disable_tqdm=True,
    )
    model = transformers.AutoModelForCausalLM.from_pretrained(arguments.model, dtype=torch.float32)
    rows = torch.randint(model.config.vocab_size, (arguments.steps * settings.world_size, TOKENS))
    data = [{"input_ids": row, "labels": row} for row in rows[first_step * settings.world_size :]]
    callbacks = [StepLog(checkpoints), *([checkpoints] if checkpoints else [])]
    trainer = transformers.Trainer(model, settings, train_dataset=data, callbacks=callbacks)
    trainer.train(resume_from_checkpoint=any(Path("output").glob("checkpoint-*")) or None)
    saving_ns = time.monotonic_ns()
    trainer.save_model("model")
    if trainer.is_world_process_zero():
        Path("saving_ns").write_text(str(saving_ns))


if __name__ == "__main__":
    main()
