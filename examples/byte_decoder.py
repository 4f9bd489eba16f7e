"""Pretrain a byte-level decoder with a pipeline that survives rank failures.

    holdfast run --nproc-per-node 4 examples/byte_decoder.py --preset demo --steps 200
    python examples/byte_decoder.py --preset tiny --steps 20          one process without an agent; same results

Every rank runs this script from the top, including a replacement rank, which `trainer.steps` moves to the job's current
step. The script has only arguments, a model, data and a loop that prints. It needs no code for recovery, process
groups, seeding or checkpoints.

Only rank 0 prints progress. Each rank's file in --out is either complete or absent.
"""

import argparse
import json
import math
import os
import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch.utils.data import Subset

from holdfast.examples.model import PRESETS, DecoderConfig, build_layers, count_parameters, loss
from holdfast.examples.text import TextDataset, load_tokens
from holdfast.proto.errors import ConfigError
from holdfast.runtime import StepResult, Trainer


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line. Exits with code 2 for invalid values."""
    parser = argparse.ArgumentParser(description="Pretrain a byte-level decoder that survives the loss of ranks.")
    add = parser.add_argument
    add("--preset", choices=sorted(PRESETS), default="demo", help="model size (default: demo)")
    add("--steps", type=_positive, default=100, help="total optimizer steps (default: 100)")
    add("--microbatches", type=_positive, default=8, help="microbatches per step, across all replicas (default: 8)")
    add("--microbatch-size", type=_positive, default=4, help="sequences per microbatch (default: 4)")
    add("--context", type=_positive, help="tokens per sequence (default: set by the preset)")
    add("--stages", type=_positive, help="pipeline stages; additional ranks form replicas (default: one per rank)")
    add("--schedule", choices=("zero_bubble", "1f1b", "gpipe"), help="pipeline schedule (default: the fastest)")
    add("--interleave", type=_positive, help="chunks of layers per rank (default: the fastest)")
    add("--lr", type=float, default=3e-3, help="peak learning rate, after a linear warm-up (default: 3e-3)")
    add("--clip", type=float, default=1.0, help="maximum global gradient norm; 0 disables clipping (default: 1.0)")
    add("--seed", type=int, default=0, help="seed for weights, data order, dropout and validation split (default: 0)")
    add("--tied", action="store_true", help="tie the embedding and output matrices")
    add("--bf16", action="store_true", help="autocast to bfloat16")
    add("--checkpoint-activations", action="store_true", help="recompute each layer's activations in the backward pass")
    add("--validate-every", type=int, default=0, help="steps between validations; 0 disables them (default: 0)")
    add("--validation-samples", type=_positive, default=32, help="held-out sequences to score (default: 32)")
    add("--data", metavar="FILE_OR_GLOB", help="training text (default: the source of Python's standard library)")
    add("--out", type=Path, metavar="DIR", help="folder for the final state, one safetensors file per rank")
    add("--step-log", type=Path, metavar="FILE", help="file to which rank 0 appends one JSON line per step")
    add("--log-every", type=_positive, default=10, help="steps between progress lines (default: 10)")
    arguments = parser.parse_args(argv)
    if not arguments.lr > 0:
        parser.error(f"--lr must be above 0, got {arguments.lr}")
    if arguments.clip < 0 or arguments.validate_every < 0:
        parser.error("--clip and --validate-every must not be negative")
    return arguments


def main(argv: list[str] | None = None) -> None:
    """Train to --steps, then write --out."""
    arguments = parse_arguments(argv)
    cfg = replace(PRESETS[arguments.preset], tied=arguments.tied)
    if arguments.context is not None:
        cfg = replace(cfg, context=arguments.context)
    tokens = load_tokens(arguments.data)
    try:
        trainer = make_trainer(arguments, cfg, tokens)
        if trainer.rank == 0:
            print(
                f"byte_decoder: {arguments.preset}, {count_parameters(cfg) / 1e6:.2f} M parameters, "
                f"{cfg.layers + 2} layers on {trainer.world_size} ranks, {tokens.numel() / 1e6:.1f} MB text",
                flush=True,
            )
        train(trainer, arguments)
    except ConfigError as error:
        # Reached only without an agent. With one, the trainer reports the error once for all ranks.
        print(f"byte_decoder: {error}", file=sys.stderr)
        raise SystemExit(error.exit_code) from None
    if arguments.out is not None:
        write_state(arguments.out, trainer)


def make_trainer(arguments: argparse.Namespace, cfg: DecoderConfig, tokens: torch.Tensor) -> Trainer:
    """Create the trainer that the arguments describe. Raises ConfigError for an impossible layout."""
    validation = None
    if arguments.validate_every:
        held_out = TextDataset(tokens, cfg.context, "validation", arguments.seed)
        stride = max(1, len(held_out) // arguments.validation_samples)
        validation = Subset(held_out, range(0, len(held_out), stride)[: arguments.validation_samples])
    return Trainer(
        layers=build_layers(cfg),
        loss=loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=arguments.lr, betas=(0.9, 0.95)),
        scheduler=lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, warmup_cosine(arguments.steps)),
        data=TextDataset(tokens, cfg.context, "train", arguments.seed),
        validation=validation,
        validate_every=arguments.validate_every,
        microbatch_size=arguments.microbatch_size,
        microbatches=arguments.microbatches,
        stages=arguments.stages,
        schedule=arguments.schedule,
        interleave=arguments.interleave,
        clip_norm=arguments.clip or None,
        autocast=torch.bfloat16 if arguments.bf16 else None,
        checkpoint_activations=arguments.checkpoint_activations,
        seed=arguments.seed,
    )


def train(trainer: Trainer, arguments: argparse.Namespace) -> None:
    """Run the training loop. Surviving ranks wait inside `run()` while a failed rank is replaced."""
    for step in trainer.steps(until=arguments.steps):
        result = step.run()
        if trainer.rank != 0:
            continue
        if arguments.step_log is not None:
            with arguments.step_log.open("a") as log:
                log.write(json.dumps({"step": result.step, "loss": result.loss, "seconds": result.seconds}) + "\n")
        for recovery in result.recovered:
            print(f"recovered  {recovery}", flush=True)
        last = step.number == arguments.steps
        if step.every(arguments.log_every) or last or result.validation_loss is not None:
            print(progress_line(result, result.tokens / result.seconds), flush=True)


def progress_line(result: StepResult, tokens_per_s: float) -> str:
    """Format one step for the terminal: loss, throughput, and the newest step that would survive a failure."""
    parts = [f"step {result.step:>5}", f"loss {result.loss:.4f}"]
    if result.validation_loss is not None:
        parts.append(f"validation {result.validation_loss:.4f}")
    parts += [f"{tokens_per_s:,.0f} tokens/s", f"grad norm {result.grad_norm:.3f}", f"lr {result.lr:.2e}"]
    if result.skipped:
        parts.append("update skipped")
    kept = f"step {result.snapshot_step} in memory" if result.snapshot_step >= 0 else "nothing"
    return "  ".join([*parts, f"protected: {kept}"])


def warmup_cosine(steps: int) -> Callable[[int], float]:
    """The learning-rate factor: linear warm-up over a tenth of the steps (at most 100), then cosine decay to 0.1."""
    warmup = min(100, max(1, steps // 10))

    def factor(step: int) -> float:
        if step < warmup:
            return (step + 1) / warmup
        done = min(1.0, (step - warmup) / max(1, steps - warmup))
        return 0.1 + 0.45 * (1.0 + math.cos(math.pi * done))

    return factor


def write_state(folder: Path, trainer: Trainer) -> None:
    """Atomically write this rank's final state to FOLDER/rank-R-of-N.safetensors.

    The rename is the commit point. A crash before it leaves the previous file, if there was one.
    """
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / f"rank-{trainer.rank}-of-{trainer.world_size}.safetensors"
    state = {name: tensor.cpu().contiguous() for name, tensor in trainer.final_state().items()}
    with tempfile.TemporaryDirectory(dir=folder, prefix=f".{path.stem}.") as aside:
        temporary = Path(aside) / path.name
        save_file(state, temporary, metadata={"step": str(trainer.step)})
        _sync(temporary)
        os.replace(temporary, path)
    _sync(folder)


def _sync(path: Path) -> None:
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


def _positive(text: str) -> int:
    value = int(text)
    if value < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, got {value}")
    return value


if __name__ == "__main__":
    main()
