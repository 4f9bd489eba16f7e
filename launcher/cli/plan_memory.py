"""`holdfast plan MODEL`: lists the layouts of a model with their memory and overhead (proto/planning)."""

import argparse
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from itertools import groupby
from typing import Any, Final

from holdfast.ckpt.cli.console import table
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.values import size_argument
from holdfast.proto.planning.default_split import lengths
from holdfast.proto.planning.memory import Training, footprints, layouts, split_of
from holdfast.proto.planning.overhead import overhead
from holdfast.proto.units import format_size

from .model_shape import read_shape
from .values import at_least

OPTIONS: Final = (
    "--device-memory --nproc-per-node --tokens --precision --gradient-dtype --accumulate --activation-checkpointing "
    "--interleave --sequence-length --logit-tokens"
)
USABLE: Final = 0.9
"""The rest of a device is left to its driver, communicators and fragmentation."""
NOTES: Final = """\
Sizes are those of the fullest rank, with AdamW and no frozen weights. Snapshots are in host memory, before parity.
Temporary memory includes the activations, which are a rough estimate: try a layout before you rely on it.
Slowdown combines the bubble, recomputation and traffic; network is what a rank sends to other hosts per step.
Split gives the layers of each stage or chunk, with the embeddings and the head; 7x3 stands for 7,7,7."""


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add MODEL and OPTIONS."""
    add = parser.add_argument_group("memory of a model on --ranks N").add_argument
    add("model", nargs="?", metavar="MODEL", help="a transformers config.json, its folder, or a name on the Hub")
    add("--device-memory", type=size_argument, metavar="SIZE", help="memory of one device, as in 80GiB")
    add("--nproc-per-node", type=at_least(1), default=8, metavar="N", help="ranks on a host (default: %(default)s)")
    add("--tokens", type=at_least(1), default=4096, metavar="N", help="tokens per microbatch (default: %(default)s)")
    add(
        "--precision",
        choices=("float32", "bfloat16", "mixed"),
        default="mixed",
        help="dtype of the weights; mixed is 16 bits with master_weights=True (default: %(default)s)",
    )
    add("--gradient-dtype", choices=("float32",), help="as Trainer's gradient_dtype")
    add("--accumulate", type=at_least(1), default=1, metavar="K", help="as Trainer's accumulate (default: 1)")
    add("--activation-checkpointing", action="store_true", help="as Trainer's checkpoint_activations=True")
    add("--interleave", type=at_least(1), default=1, metavar="V", help="as Trainer's interleave (default: 1)")
    add("--sequence-length", type=at_least(1), metavar="N", help="tokens per sample (default: --tokens)")
    add("--logit-tokens", type=at_least(1), metavar="N", help="tokens per chunk of a chunked loss (default: no chunks)")


def explain(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the layouts as JSON values: those that fit by speed, then the rest by size. Raises ConfigError."""
    if (arguments.ranks or 0) < 1 or not arguments.device_memory:
        raise ConfigError("a MODEL needs --ranks and --device-memory above 0, as in --ranks 8 --device-memory 80GiB")
    if arguments.microbatches is not None and arguments.microbatches < 1:
        raise ConfigError(f"--microbatches must be at least 1, not {arguments.microbatches}")
    if (arguments.sequence_length or 0) > arguments.tokens:
        raise ConfigError(
            f"--sequence-length {arguments.sequence_length} exceeds a microbatch of {arguments.tokens}: raise --tokens"
        )
    weight_bytes = 4 if arguments.precision == "float32" else 2
    training = Training(
        tokens=arguments.tokens,
        weight_bytes=weight_bytes,
        gradient_bytes=4 if arguments.gradient_dtype else weight_bytes,
        master_weights=arguments.precision == "mixed",
        checkpoint_activations=arguments.activation_checkpointing,
        microbatches=arguments.microbatches,
        accumulate=arguments.accumulate,
        interleave=arguments.interleave,
        sequence=arguments.sequence_length,
        logit_tokens=arguments.logit_tokens,
    )
    model, rows = read_shape(arguments.model), []
    stages_max = len(model.layers) // training.interleave
    if training.interleave > 1 and not 2 <= (arguments.stages or 2) <= stages_max:
        raise ConfigError(f"--interleave {training.interleave} needs from 2 to {stages_max} stages with this model")
    for layout in layouts(model, training, arguments.ranks):
        if arguments.stages in (None, layout.stages) and arguments.replicas in (None, layout.replicas):
            stages = [*footprints(model, training, layout)]
            fullest = max(stages, key=lambda one: one.device)
            sizes = asdict(fullest) | {"device": fullest.device, "snapshots": max(one.snapshots for one in stages)}
            cost = asdict(overhead(model, training, layout, arguments.nproc_per_node))
            fits = fullest.device <= USABLE * arguments.device_memory
            rows.append(
                asdict(layout)
                | cost
                | {"split": lengths(split_of(model, training, layout)), "bytes": sizes, "fits": fits}
            )
    if not rows:
        raise ConfigError(
            f"no layout of {arguments.ranks} ranks matches: change --stages, --replicas, --microbatches, --accumulate "
            "or --interleave"
        )
    return {
        "parameters": sum(part.parameters for layer in model.layers for part in layer) - model.tied,
        "device_bytes": arguments.device_memory,
        "layouts": sorted(rows, key=lambda row: (row["slowdown"] if row["fits"] else math.inf, row["bytes"]["device"])),
    }


def describe(found: Mapping[str, Any]) -> list[str]:
    """Format the result of `explain` as lines of text."""
    names = ["stages", "tensor_parallel", "replicas", "zero"]
    if any(row["expert_slices"] for row in found["layouts"]):
        names.append("expert_slices")
    sizes = ("state", "gradients", "temporary", "device", "snapshots")
    rows = [
        (
            *("-" if row[name] is None else row[name] for name in names),
            *(format_size(row["bytes"][size]) for size in sizes),
            "yes" if row["fits"] else "no",
            f"{row['bubble']:.0%}",
            format_size(row["network_bytes"]),
            f"{row['slowdown']:.2f}",
            _runs(row["split"]),
        )
        for row in found["layouts"]
    ]
    fitting = sum(row["fits"] for row in found["layouts"])
    verdict = f"{fitting} of {len(rows)} layouts fit in {USABLE:.0%} of {format_size(found['device_bytes'])}."
    advice = (
        ""
        if fitting
        else " Try more ranks, fewer --tokens, --accumulate, --logit-tokens or --activation-checkpointing."
    )
    lines = table((*names, *sizes, "fits", "bubble", "network", "slowdown", "split"), rows)
    return [f"{found['parameters']:,} parameters: {verdict}{advice}", "", *lines, "", NOTES]


def _runs(split: Sequence[int]) -> str:
    counted = ((layers, len(list(equal))) for layers, equal in groupby(split))
    return ",".join(f"{layers}x{times}" if times > 1 else str(layers) for layers, times in counted)
