"""Compare the size and speed of zstd checkpoints with uncompressed ones, on a real model's training state.

A pretrained model takes a few AdamW steps in float32 on real text. Its weights and optimizer state are then saved and
read, with and without compression in turn. For bfloat16, the same state is rounded. Writes include fsync; reads come
from the page cache and check the digests, so they show the cost of decompression but not the gain on a slow disk.
"""

from __future__ import annotations

import argparse
import shutil
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from holdfast.benchmarks.harness.environments import require
from holdfast.benchmarks.harness.rows import Line, exec_row, option, row
from holdfast.benchmarks.harness.timing import alternating_turns
from holdfast.benchmarks.testing.report import spread
from holdfast.ckpt.dtypes import FROM_TORCH
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.write.save import Part, save_universal
from holdfast.ckpt.universal.write.staging import WriteOptions
from holdfast.examples.text import load_tokens
from holdfast.launcher.cli.values import at_least

STATES = ("weight", "exp_avg", "exp_avg_sq")
TEXT_BYTES_PER_TOKEN = 16
"""More bytes than a token takes on average, so that the text lasts for all steps."""

State = dict[tuple[str, str], torch.Tensor]


def train(name: str, steps: int, tokens: int, data: str | None) -> State:
    """Return the weights and AdamW state after `steps` steps, each on one sequence of `tokens` tokens."""
    import transformers

    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).train()
    text = load_tokens(data)[: steps * tokens * TEXT_BYTES_PER_TOKEN].numpy().tobytes().decode(errors="replace")
    ids = transformers.AutoTokenizer.from_pretrained(name)(text, verbose=False).input_ids
    if len(ids) < steps * tokens:
        raise SystemExit(f"the text has {len(ids)} tokens, but the steps need {steps * tokens}")
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
    for batch in torch.tensor(ids[: steps * tokens]).view(steps, 1, tokens):
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
    return {
        (key, state): (weight if state == "weight" else optimizer.state[weight][state]).detach()
        for key, weight in model.named_parameters()
        for state in STATES
    }


def parts_of(state: State, dtype: str) -> list[Part]:
    """Return one part for each tensor, rounded to torch's dtype of this name."""
    parts = []
    for (name, kind), tensor in state.items():
        data = memoryview(tensor.to(getattr(torch, dtype)).flatten().view(torch.uint8).numpy())
        role = "param" if kind == "weight" else "optim"
        parts.append(Part(name, kind, FROM_TORCH[dtype], tuple(tensor.shape), 0, tensor.numel(), data, role))
    return parts


def save_and_read(folder: Path, parts: list[Part], options: WriteOptions) -> dict[str, float]:
    """Return the seconds to write and to read a checkpoint, and the stored bytes of each state."""
    buffers = [bytearray(len(part.data)) for part in parts]
    began = time.perf_counter()
    checkpoint = save_universal(folder, parts, options=options)
    written = time.perf_counter()
    with Reader(checkpoint, jobs=options.jobs) as reader:
        reader.read_many((part.name, part.state, None, out) for part, out in zip(parts, buffers, strict=True))
    found = {"write": written - began, "read": time.perf_counter() - written}
    if any(out != part.data for part, out in zip(parts, buffers, strict=True)):
        raise SystemExit("the checkpoint does not read back as it was written")
    for tensor in checkpoint.states.values():
        found[tensor.state] = found.get(tensor.state, 0) + sum(slab.span.nbytes for slab in tensor.slabs)
    shutil.rmtree(folder)
    return {**found, "files": sum(facts.nbytes for facts in checkpoint.files.values())}


def measure(folder: Path, parts: list[Part], rounds: int, jobs: int) -> dict[str, Any]:
    """Return the sizes and times of zstd as fractions of the uncompressed side's, and the rates of both."""
    options = {side: WriteOptions(archive=side == "zstd", jobs=jobs) for side in ("raw", "zstd")}
    sides = alternating_turns(options, rounds, lambda side: save_and_read(folder, parts, options[side]))
    pairs, raw, packed = list(zip(*sides.values(), strict=True)), sides["raw"][0], sides["zstd"][0]
    return {
        "raw_mb": round(raw["files"] / 1e6),
        "size": {what: round(packed[what] / raw[what], 3) for what in (*STATES, "files")},
        "time": {what: spread((b[what] / a[what] for a, b in pairs), 2) for what in ("write", "read")},
        "mb_per_s": {
            f"{side} {what}": spread((raw["files"] / 1e6 / one[what] for one in found), 0)
            for side, found in sides.items()
            for what in ("write", "read")
        },
    }


@row(
    option("--model", default="distilbert/distilgpt2", help="a causal language model (%(default)s)"),
    option("--data", help="text files, as a path or glob (the source of Python's standard library)"),
    option("--steps", default=8, help="training steps (8)", type=at_least(1)),
    option("--tokens", default=256, help="tokens in each step (256)", type=at_least(1)),
    option("--rounds", default=3, help="turns of each side (3)", type=at_least(1)),
    option("--jobs", default=2, help="threads that write and read (2)", type=at_least(1)),
    option("--work", type=Path, metavar="FOLDER", help="write below this folder, to measure its disk"),
)
def main(arguments: argparse.Namespace) -> Iterator[Line]:
    require("transformers", "this benchmark")
    with tempfile.TemporaryDirectory(prefix="holdfast-compression-", dir=arguments.work) as work:
        state = train(arguments.model, arguments.steps, arguments.tokens, arguments.data)
        for dtype in ("float32", "bfloat16"):
            found = measure(Path(work, "checkpoint"), parts_of(state, dtype), arguments.rounds, arguments.jobs)
            yield {"model": arguments.model, "dtype": dtype, **found}


if __name__ == "__main__":
    exec_row("compression")
