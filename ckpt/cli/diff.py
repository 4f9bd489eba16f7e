"""`diff`: compare two checkpoints of any format and layout. Exits with 0 if they are equal, otherwise 1.

Each tensor state is compared by bits, ULPs, max |a - b| and cosine similarity, and the largest differences are listed
first. With --ulp or --abs, a tensor within that tolerance counts as equal. Metadata and accompanying files are compared
by default. The output lists every file that was not compared.
"""

import argparse
import contextlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Final

from ..formats.configs import adapter_config, is_adapter, is_peft_model
from ..formats.frameworks.adapters import AdapterView
from ..formats.registry import open_any
from ..universal.accounting import some, strange, unaccounted
from ..universal.errors import UsageError, ignoring_faults
from ..universal.file_kinds import kinds_of, weight_files
from ..universal.model import Checkpoint
from ..universal.model_names import has_layer_numbers
from ..universal.read import Reader
from ..universal.saved_names.choice import shapes_of
from ..universal.tools.diff import TensorDiff, compare, details, file_differences, same_file
from .arguments import Parser, add_layout
from .console import Console, table, unchecked_json, unchecked_lines
from .job_records import MALFORMED, NOTE, are_separate_saves, is_unused_generator, without_record
from .model_folder import without_wrappers
from .second_copies import second_copies
from .source import open_reader, under_same_names

EXAMPLES: Final = """\
  holdfast ckpt diff run/step-00000100 run/step-00000200
  holdfast ckpt diff checkpoints/global_step100 run/step-00000100 --tensors-only
  holdfast ckpt diff hf-model megatron-run --layout llama-megatron --set kv_heads=8 --abs 1e-6
  holdfast ckpt diff a b --weights-only --json | jq .tensors"""
SHOWN_MAX: Final = 40


def add(parser: Parser) -> None:
    parser.add_argument("a", help="first checkpoint; --layout applies to this one")
    parser.add_argument("b", help="second checkpoint")
    parser.add_argument(
        "--ulp", type=int, default=0, metavar="N", help="treat values at most N representable floats apart as equal"
    )
    parser.add_argument(
        "--abs", type=float, default=0.0, metavar="X", help="treat values that differ by at most X as equal"
    )
    parser.add_argument(
        "--weights-only", action="store_true", help="compare only the weights, buffers and ties of all modules"
    )
    parser.add_argument(
        "--tensors-only", action="store_true", help="do not compare weight ties, parameter groups, metadata or files"
    )
    parser.add_argument("--common", action="store_true", help="ignore tensors and files that only one checkpoint has")
    parser.add_argument("--all", action="store_true", help="also list equal tensors")
    parser.add_argument("--no-verify", action="store_true", help="do not verify digests while reading")
    parser.add_argument(
        "--module", metavar="NAME", help="compare only this module of the first checkpoint, as for export"
    )
    add_layout(parser)


def run(arguments: argparse.Namespace, console: Console) -> int:
    if arguments.ulp < 0 or not arguments.abs >= 0:
        raise UsageError("--ulp and --abs must not be negative")
    unmapped = argparse.Namespace(no_verify=arguments.no_verify, weights_only=arguments.weights_only)
    with contextlib.ExitStack() as stack:
        sides = ((arguments, arguments.a, console), (unmapped, arguments.b, console))
        a, b = (stack.enter_context(open_reader(*side, layer_numbers=True)) for side in sides)
        if not arguments.layout and _needs_model_names(a.checkpoint, b.checkpoint):
            a, b = (stack.enter_context(open_reader(*side)) for side in sides)
        if not arguments.layout and _differ_in_wrappers(a.checkpoint, b.checkpoint):
            console.note("the checkpoints have different wrappers, so the names are compared without their prefixes")
            a, b = (stack.enter_context(open_reader(*side, unwrap=True)) for side in sides)
        a, b = _comparable(a, b.checkpoint, console), _comparable(b, a.checkpoint, console)
        a, b = under_same_names([a, b], arguments, console)
        total = a.checkpoint.nbytes + b.checkpoint.nbytes
        with console.progress("diff", total, lambda: a.bytes_wanted + b.bytes_wanted):
            found = compare(a, b, jobs=arguments.jobs, weights_only=arguments.weights_only)
        if arguments.common:
            found = [d for d in found if not d.kind.startswith("only_")]
        found, other = _with_details(a, b, found, arguments, console)
        if not (arguments.tensors_only or arguments.weights_only):
            other += file_differences(a, b, common=arguments.common)
        unchecked, lone = _unchecked(a.checkpoint, b.checkpoint, arguments), set()
        if arguments.tensors_only or arguments.weights_only:
            unread = _unread_weights(a), _unread_weights(b)
            both = sorted((unread[0] | unread[1]) & a.checkpoint.opaque.keys() & b.checkpoint.opaque.keys())
            lone = (unread[0] | unread[1]).difference(both)
            for side, names in () if arguments.common else zip((a, b), unread, strict=True):
                other += [
                    f"file {name}: only one checkpoint has these weights" for name in _modules(side, names & lone)
                ]
            other += [f"file {name}: the bytes differ" for name in both if not same_file(a, b, name)]
            unchecked = {name: why for name, why in unchecked.items() if name not in both}
        lone |= {*strange(a.checkpoint), *strange(b.checkpoint)}
        for path, reader in {arguments.a: a, arguments.b: b}.items():
            other += [f"{path} has tensors that cannot be compared: {line}" for line in unaccounted(reader.checkpoint)]
        if not found:
            other.append("no tensors were compared")
    unequal = [d for d in found if not accepted(d, arguments)]
    same = not unequal and not other
    value = {
        "a": arguments.a,
        "b": arguments.b,
        "same": same,
        "counts": dict(Counter(d.kind for d in found)),
        "tensors": [asdict(d) for d in (found if arguments.all else unequal)],
        "other": other,
        "unchecked": unchecked_json(unchecked),
    }
    *lines, verdict = _lines(found, found if arguments.all else unequal, other, same=same)
    caveat = f"; not compared: {some(sorted(lone))}" if same and lone else ""
    console.result(value, [*lines, *unchecked_lines(unchecked), verdict + caveat])
    return 0 if same else 1


def _with_details(
    a: Reader, b: Reader, found: list[TensorDiff], arguments: argparse.Namespace, console: Console
) -> tuple[list[TensorDiff], list[str]]:
    """Return the tensors that count, and the differences in ties, groups and metadata."""
    checkpoints = [a.checkpoint, b.checkpoint]
    if not arguments.weights_only and are_separate_saves(*checkpoints):
        with contextlib.suppress(*MALFORMED):  # Everything is compared as it is stored.
            differing = (d for d in found if d.kind == "differs")
            unused = {d.key for d in differing if all(is_unused_generator(side, *d.key) for side in (a, b))}
            checkpoints = [without_record(checkpoint) for checkpoint in checkpoints]
            found = [d for d in found if d.key not in unused]
            console.note(NOTE)
    return found, [] if arguments.tensors_only else list(details(*checkpoints, weights_only=arguments.weights_only))


def _needs_model_names(a: Checkpoint, b: Checkpoint) -> bool:
    """Return whether one checkpoint uses a Trainer's layer numbers and the other the model's names, as exports do."""
    numbered = has_layer_numbers(a), has_layer_numbers(b)
    return any(numbered) and not (all(numbered) and a.states.keys() & b.states.keys())


def _differ_in_wrappers(a: Checkpoint, b: Checkpoint) -> bool:
    if shapes_of(a).keys() == shapes_of(b).keys():
        return False
    bare = without_wrappers(a), without_wrappers(b)
    gain = len(shapes_of(bare[0]).keys() & shapes_of(bare[1]).keys()) - len(shapes_of(a).keys() & shapes_of(b).keys())
    # An adapter has other names than its model in any case.
    return gain > 0 or (bare[0] is not a and is_adapter(b)) or (bare[1] is not b and is_adapter(a))


def _comparable(reader: Reader, other: Checkpoint, console: Console) -> Reader:
    """Return only the adapter of a complete model if `other` is an adapter."""
    if not (is_adapter(other) and adapter_config(reader.checkpoint) and is_peft_model(reader.checkpoint)):
        return reader
    view = AdapterView(reader)
    for line in view.unasked:
        console.note(f"only the adapter is compared; {line}")
    return view


def _unread_weights(reader: Reader) -> set[str]:
    """Return the files that may hold weights which the reader does not present."""
    return weight_files(reader.checkpoint.opaque) - second_copies(reader)


def _modules(reader: Reader, files: set[str]) -> Iterator[str]:
    """Yield the files that hold a further module, as opposed to a framework's loop state."""
    checkpoint = reader.checkpoint
    for name in sorted(files) if checkpoint.foreign and isinstance(checkpoint.root, Path) else ():
        with ignoring_faults():  # The verdict names such a file as not compared.
            tensors = open_any(checkpoint.root / checkpoint.opaque[name].file).states.values()
            if any(tensor.state == "weight" and len(tensor.shape) > 1 for tensor in tensors):
                yield name


def _unchecked(a: Checkpoint, b: Checkpoint, arguments: argparse.Namespace) -> dict[str, str]:
    """Return the files of either checkpoint that were not compared, with the reason for each."""
    found = {**a.skipped, **b.skipped}
    if arguments.tensors_only or arguments.weights_only:
        option = "--tensors-only" if arguments.tensors_only else "--weights-only"
        unread = [name for name in (*a.parsed, *b.parsed) if name.endswith("config.json")]
        if arguments.weights_only:
            unread += [name for name, kind in kinds_of([*a.parsed, *b.parsed]).items() if kind == "optimizer"]
        return found | dict.fromkeys([*a.opaque, *b.opaque, *unread], f"left out by {option}")
    lone = a.opaque.keys() ^ b.opaque.keys() if arguments.common else ()
    return found | dict.fromkeys(lone, "only one of them has it")


def accepted(diff: TensorDiff, arguments: argparse.Namespace) -> bool:
    """Whether a tensor counts as equal."""
    if diff.kind != "differs":
        # Without a tolerance the bits must match, unless the dtypes differ and only values can be compared.
        return diff.kind == "same" or (diff.kind == "close" and bool(diff.note or arguments.ulp or arguments.abs))
    ulp: int = arguments.ulp
    apart: float = arguments.abs
    return (ulp > 0 and diff.max_ulp is not None and diff.max_ulp <= ulp) or (apart > 0 and diff.max_abs <= apart)


def _row(diff: TensorDiff) -> tuple[str, ...]:
    if diff.kind in ("only_a", "only_b", "shape"):
        return (f"{diff.name}:{diff.state}", diff.kind.replace("_", " in "), "", "", "", "", diff.note)
    return (
        f"{diff.name}:{diff.state}",
        diff.kind,
        f"{diff.differing}/{diff.elements}",
        f"{diff.max_abs:.3g}",
        "" if diff.max_ulp is None else str(diff.max_ulp),
        "" if diff.cosine is None else f"{diff.cosine:.9g}",
        diff.note,
    )


def _lines(found: Sequence[TensorDiff], listed: Sequence[TensorDiff], other: list[str], *, same: bool) -> list[str]:
    lines: list[str] = []
    if listed:
        worst = sorted(listed, key=lambda d: (not d.kind.startswith("only"), d.kind != "shape", -d.max_abs, d.key))
        head = ("tensor:state", "", "differing", "max |a-b|", "max ulp", "cosine", "")
        lines += table(head, [_row(diff) for diff in worst[:SHOWN_MAX]])
        if len(worst) > SHOWN_MAX:
            lines.append(f"... and {len(worst) - SHOWN_MAX} more; --json lists all")
    lines += other[:SHOWN_MAX]
    if len(other) > SHOWN_MAX:
        lines.append(f"... and {len(other) - SHOWN_MAX} more; --json lists all")
    counts = Counter(diff.kind for diff in found)
    text = ", ".join(f"{count} {kind.replace('_', ' in ')}" for kind, count in sorted(counts.items()))
    more = f"; other differences: {len(other)}" if other else ""
    return [*lines, f"{'equal' if same else 'different'}: {len(found)} tensors: {text or 'none'}{more}"]
