"""`inspect`: show a checkpoint's contents from its headers, without reading tensors or executing anything.

The output lists the format and source, the tensors by state and dtype, the optimizer's parameter groups, the
accompanying files and, with --tensors, every tensor.
"""

import argparse
from collections import Counter
from typing import Any, Final

from holdfast.proto.units import format_size

from ..universal.accounting import framework_of, notes_of
from ..universal.inventory import fates
from ..universal.manifest import facts_of
from ..universal.model import Checkpoint
from ..universal.tools.verify import digested
from .arguments import Parser, add_layout
from .console import Console, table
from .source import open_reader

EXAMPLES: Final = """\
  holdfast ckpt inspect run/step-00000100
  holdfast ckpt inspect checkpoints/global_step100 --tensors
  holdfast ckpt inspect model.safetensors --json | jq .tensors
  holdfast ckpt inspect hf-model --layout llama-megatron --set kv_heads=8 --tensors"""

HYPER_SHOWN: Final = ("lr", "betas", "eps", "weight_decay", "momentum")


def add(parser: Parser) -> None:
    parser.add_argument("path", help="checkpoint in any supported format, or a run folder")
    parser.add_argument("--tensors", action="store_true", help="list every tensor")
    add_layout(parser)


def run(arguments: argparse.Namespace, console: Console) -> int:
    with open_reader(arguments, arguments.path, console, layer_numbers=True) as reader:
        checkpoint = reader.checkpoint
        value = {"path": arguments.path, **describe(checkpoint, tensors=arguments.tensors or arguments.json)}
        console.result(value, lines(checkpoint, value, tensors=arguments.tensors))
    return 0


def parameters(checkpoint: Checkpoint) -> int:
    """Count the parameter elements, counting each parameter once however many states it has."""
    sizes: dict[str, int] = {}
    for (name, state), tensor in checkpoint.states.items():
        if tensor.role in ("param", "frozen") and state != "rng":
            sizes[name] = max(sizes.get(name, 0), tensor.elements)
    return sum(sizes.values())


def describe(checkpoint: Checkpoint, *, tensors: bool) -> dict[str, Any]:
    kinds: Counter[tuple[str, str]] = Counter()
    counts: Counter[tuple[str, str]] = Counter()
    for tensor in checkpoint.states.values():
        kinds[tensor.state, tensor.dtype] += tensor.nbytes
        counts[tensor.state, tensor.dtype] += 1
    steps = Counter(checkpoint.steps.values())
    copies = [span.file for span in checkpoint.opaque.values()]
    value: dict[str, Any] = {
        "format": checkpoint.format,
        "id": checkpoint.id,
        "adopted": checkpoint.home is not None,
        "digests": digested(checkpoint),
        "parameters": parameters(checkpoint),
        "bytes": checkpoint.nbytes,
        "files": len({*checkpoint.by_file(), *checkpoint.files, *checkpoint.own_files, *copies}),
        "states": [
            {"state": state, "dtype": dtype, "tensors": counts[state, dtype], "bytes": nbytes}
            for (state, dtype), nbytes in sorted(kinds.items())
        ],
        "groups": [{"hyper": dict(g.hyper), "params": list(g.params)} for g in checkpoint.groups],
        "steps": {str(step): count for step, count in sorted(steps.items())},
        "aliases": dict(checkpoint.aliases),
        "completeness": dict(checkpoint.completeness),
        "source": checkpoint.metadata.get("source", {}),
        "metadata": sorted(checkpoint.metadata),
        "opaque": {name: span.nbytes for name, span in checkpoint.opaque.items()},
        "file_fates": fates(checkpoint),
        "skipped": dict(checkpoint.skipped),
        "progress": _progress(checkpoint),
    }
    if tensors:
        value["tensors"] = [
            {**facts_of(t), "bytes": t.nbytes, "pieces": len(t.slabs)} for t in checkpoint.states.values()
        ]
    return value


def _progress(checkpoint: Checkpoint) -> dict[str, Any]:
    """The step and the metrics that a framework recorded."""
    topic = checkpoint.topic("trainer") if framework_of(checkpoint) else {}
    return {key: item for key, item in topic.items() if key != "last_logged"}


def lines(checkpoint: Checkpoint, value: dict[str, Any], *, tensors: bool) -> list[str]:
    """Format the result of `describe` as text."""
    source = checkpoint.topic("source")
    mesh = " ".join(f"{axis}={n}" for axis, n in sorted((source.get("mesh") or {}).items()))
    made = " ".join(str(part) for part in (source.get("framework"), source.get("version")) if part)
    out = [
        f"{value['path']}: {value['format']}{' (adopted)' if value['adopted'] else ''}"
        f", {value['parameters']:,} parameters, {format_size(value['bytes'])} in {value['files']} files"
        f", {'digests' if value['digests'] else 'no digests'}",
    ]
    if made or mesh:
        out.append(f"written by {made or 'unknown'}{f' on {mesh}' if mesh else ''}")
    rows: list[tuple[object, ...]] = [
        (s["state"], s["dtype"], s["tensors"], format_size(s["bytes"])) for s in value["states"]
    ]
    out += ["", *table(("state", "dtype", "tensors", "bytes"), rows)]
    if checkpoint.groups:
        rows = [
            (g.index, len(g.params), " ".join(f"{k}={g.hyper[k]}" for k in HYPER_SHOWN if k in g.hyper))
            for g in checkpoint.groups
        ]
        out += ["", *table(("group", "params", "hyper-parameters"), rows)]
    if checkpoint.steps:
        out += ["", "optimizer step: " + ", ".join(f"{step} ({n} parameters)" for step, n in value["steps"].items())]
    if checkpoint.aliases:
        out += ["", "tied: " + ", ".join(f"{alias} = {owner}" for alias, owner in sorted(checkpoint.aliases.items()))]
    if checkpoint.completeness:
        out += ["", "kept: " + ", ".join(f"{topic} {kept}" for topic, kept in sorted(checkpoint.completeness.items()))]
    if checkpoint.opaque:
        out.append("other files: " + ", ".join(f"{name} ({format_size(n)})" for name, n in value["opaque"].items()))
    out += [f"left out: {name} ({why})" for name, why in checkpoint.skipped.items()]
    if value["progress"]:
        out.append("trainer: " + " ".join(f"{key}={item}" for key, item in value["progress"].items()))
    out += [f"note: {note}" for note in notes_of(checkpoint)]
    if tensors:
        rows = [
            (t.name, t.state, t.dtype, "x".join(map(str, t.shape)) or "scalar", t.role, len(t.slabs))
            for t in checkpoint.states.values()
        ]
        out += ["", *table(("tensor", "state", "dtype", "shape", "role", "pieces"), rows)]
    return out
