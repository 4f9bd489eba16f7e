"""Trains a Llama on one GPU, with float32 AdamW under bfloat16 autocast, as far as a benchmark's gate lets it.

    plain          torch alone. It saves with asynchronous DCP, or uses deterministic kernels, when a file says so
    protect        the same loop under protect()
    transformers   that library's Trainer, without a call of Holdfast
    trainer        Holdfast's Trainer

Each step waits for the GPU before it is reported, like that of a loop which logs its loss.
"""

import argparse
import os
import time
from collections.abc import Iterable
from typing import Final

import torch
import torch.distributed as dist
import xxhash
from transformers import LlamaConfig, LlamaForCausalLM

from holdfast.benchmarks.gpu.setup import DETERMINISTIC, SAVE, SIZES
from holdfast.benchmarks.harness.lockstep import Gate

STEPS: Final = 100_000
DEVICE: Final = torch.device("cuda", 0)
ROW_STRIDE: Final = 7


class Rows(torch.utils.data.Dataset):
    """Overlapping windows of one random text."""

    def __init__(self, tokens: int, count: int) -> None:
        self._tokens = tokens
        self._count = count
        self._text = torch.randint(200, (count * ROW_STRIDE + tokens,))

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        row = self._text[index * ROW_STRIDE :][: self._tokens]
        return {"input_ids": row, "labels": row}


class Progress:
    """Reports each step to the gate, with the times at which the process has started, and the step has begun."""

    def __init__(self, digest_at: int) -> None:
        self._digest_at = digest_at
        self._gate = Gate()
        self._times = {"imported_s": time.monotonic()}

    def passed(self, point: str) -> None:
        """Note the time at which the process has reached this point."""
        self._times[point] = time.monotonic()

    def step_ended(self, done: int, model: torch.nn.Module) -> None:
        """Report that `done` steps are complete, and wait for permission to run another."""
        torch.cuda.current_stream().synchronize()
        more = {"weights": digest(model)} if done == self._digest_at else {}
        if not self._gate.wait(done, None, peak_bytes=torch.cuda.max_memory_allocated(), **self._times, **more):
            raise SystemExit


def digest(model: torch.nn.Module) -> str:
    """A hash of all bits of the weights."""
    hashed = xxhash.xxh3_128()
    for weight in model.parameters():
        hashed.update(weight.detach().cpu().numpy())
    return hashed.hexdigest()


def adamw(parameters: Iterable[torch.Tensor]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=1e-4, fused=True)


def backward(model: torch.nn.Module, data: Rows, step: int, rows: int) -> None:
    """Compute a step's clipped gradients."""
    batch = torch.stack([data[step * rows + row]["labels"] for row in range(rows)]).to(DEVICE)
    with torch.autocast(DEVICE.type, torch.bfloat16):
        loss = model(input_ids=batch, labels=batch).loss
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)


def plain(model: torch.nn.Module, data: Rows, progress: Progress, arguments: argparse.Namespace) -> None:
    from holdfast.benchmarks.baselines.dcp import StagedCheckpoints

    dist.init_process_group("gloo")
    optimizer = adamw(model.parameters())
    checkpoints = StagedCheckpoints(model, optimizer, in_process=arguments.writer == "process")
    for step in range(checkpoints.step, STEPS):
        progress.passed("began_s")
        torch.use_deterministic_algorithms(arguments.deterministic or DETERMINISTIC.exists())
        backward(model, data, step, arguments.rows)
        checkpoints.wait_for_staging()
        optimizer.step()
        optimizer.zero_grad()
        progress.step_ended(step + 1, model)  # It waits for the update, which DCP's stager would not.
        if SAVE.exists():
            SAVE.unlink()
            checkpoints.begin(step + 1)


def protect(model: torch.nn.Module, data: Rows, progress: Progress, arguments: argparse.Namespace) -> None:
    import holdfast

    optimizer = adamw(model.parameters())
    for step in holdfast.protect(model, optimizer).steps(until=STEPS):
        progress.passed("began_s")
        backward(model, data, step, arguments.rows)
        optimizer.step()
        optimizer.zero_grad()
        progress.step_ended(step + 1, model)


def with_transformers(model: torch.nn.Module, data: Rows, progress: Progress, arguments: argparse.Namespace) -> None:
    from transformers import Trainer, TrainerCallback, TrainerState, TrainingArguments

    class Reports(TrainerCallback):
        def on_step_begin(self, *_: object, **__: object) -> None:
            progress.passed("began_s")

        def on_step_end(self, args: TrainingArguments, state: TrainerState, *_: object, **__: object) -> None:
            progress.step_ended(state.global_step, model)

    settings = TrainingArguments(
        "output",
        max_steps=STEPS,
        per_device_train_batch_size=arguments.rows,
        bf16=True,
        save_strategy="no",
        disable_tqdm=True,
        report_to=[],
    )
    Trainer(model, settings, train_dataset=data, callbacks=[Reports()]).train()


def with_trainer(model: torch.nn.Module, data: Rows, progress: Progress, arguments: argparse.Namespace) -> None:
    import holdfast

    trainer = holdfast.Trainer(
        model=model,
        optimizer=adamw,
        data=data,
        microbatch_size=arguments.rows,
        microbatches=1,
        clip_norm=1.0,
        autocast=torch.bfloat16,
    )
    for step in trainer.steps(until=STEPS):
        progress.passed("began_s")
        step.run()
        progress.step_ended(step.number, model)


LOOPS: Final = {"plain": plain, "protect": protect, "transformers": with_transformers, "trainer": with_trainer}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("loop", choices=LOOPS)
    parser.add_argument("--size", choices=SIZES, required=True)
    parser.add_argument("--rows", type=int, required=True)
    parser.add_argument("--deterministic", action="store_true")
    parser.add_argument("--writer", choices=["thread", "process"], default="thread")
    parser.add_argument("--digest-at", type=int, default=0, metavar="STEP")
    arguments = parser.parse_args()
    progress = Progress(arguments.digest_at)
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
    torch.use_deterministic_algorithms(arguments.deterministic)
    torch.utils.deterministic.fill_uninitialized_memory = False
    torch.manual_seed(0)
    size = SIZES[arguments.size]
    with DEVICE:
        model = LlamaForCausalLM(LlamaConfig(**size.config(), tie_word_embeddings=True, use_cache=False)).train()
    data = Rows(size.tokens, STEPS * arguments.rows)
    torch.cuda.synchronize()
    progress.passed("built_s")
    LOOPS[arguments.loop](model, data, progress, arguments)


if __name__ == "__main__":
    main()
