"""`merge`: compute a streaming weighted average of several checkpoints of one model, and write it in any format.

Steps are read from the checkpoints. Losses and scores come from --values, or from the metric that --metric names.
Without either, the loss is the validation loss.
Optimizer state is dropped unless `--moments average` is given. The weighting schemes are in universal/tools/weights.py.
"""

import argparse
import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from ..formats.registry import parse_target
from ..formats.torch_files.state_dict import ONE_RANK
from ..remote.location import Place
from ..universal.accounting import Keeps, framework_of, keeps_of, left_out, notes_of, some
from ..universal.disk import place_of
from ..universal.dtype_conversion import float_dtype
from ..universal.errors import UsageError
from ..universal.model import Checkpoint
from ..universal.read import Reader
from ..universal.tools import weights as kernels
from ..universal.tools.adapters import factor_conflicts
from ..universal.tools.greedy import Members
from ..universal.tools.merge import INT_POLICIES, MERGE_BYTES, Merged, same_identity
from ..universal.tools.merge_base import base_of, differing_settings
from ..universal.tools.metrics import available, metric_of, step_of, validation_loss_name
from ..universal.tools.plan import Wanted
from ..universal.view import is_optimizer
from . import transfer
from .arguments import Parser, add_layout, add_writing, floats
from .console import Console, Quiet
from .modules import other_modules
from .soup import Soup
from .source import open_reader, under_same_names
from .targets import TO

EXAMPLES: Final = """\
  holdfast ckpt merge run/step-00000100 run/step-00000200 run/step-00000300 --out soup
  holdfast ckpt merge a b c --out soup --weights explicit --values 0.5,0.3,0.2
  holdfast ckpt merge run/step-* --out soup --weights ema --beta 0.9
  holdfast ckpt merge run/step-* --out soup --weights last-k --k 3 --to hf
  holdfast ckpt merge a b c --out soup --weights loss-exp --penalty 2 --values 1.91,1.87,1.85
  holdfast ckpt merge a b c --out soup --weights loss-power --metric trainer.loss
  holdfast ckpt merge run/step-* --out adapter --to peft --weights loss-exp
  holdfast ckpt merge out/checkpoint-* --out adapter --to source --weights loss-exp --metric eval_loss
  holdfast ckpt merge runs/* --out soup --to hf --weights greedy --evaluate 'python score.py {}'

weighting schemes, normalized to sum to 1 (a is --penalty; a = 0 gives uniform weights):
  uniform       1                                    explicit     --values
  ema           (1 - beta) beta^(newer checkpoints)  last-k       the --k newest, uniformly
  loss-power    (1 / loss)^a                         loss-exp     exp(-a (loss - min) / (max - min))
  step-power    step^a                               step-exp     exp(a step / max)
  score-power   score^a                              greedy       1 for those that do not worsen the score"""


def add(parser: Parser) -> None:
    parser.epilog = f"{parser.epilog}\n\n{TO}"
    parser.add_argument("sources", nargs="+", help="two or more checkpoints of the same model, in any supported format")
    parser.add_argument("--out", required=True, metavar="TARGET", help="output path; must not exist")
    parser.add_argument(
        "--to",
        default="holdfast",
        metavar="TARGET",
        help="output format, see the list of targets; `source` keeps the input's format (default: holdfast)",
    )
    parser.add_argument(
        "--weights", choices=kernels.MODES, default="uniform", help="weighting scheme (default: uniform)"
    )
    parser.add_argument(
        "--values", type=floats, metavar="X,Y,..", help="the weight, loss, step or score of each checkpoint, in order"
    )
    parser.add_argument(
        "--metric",
        default="",
        metavar="KEY",
        help="logged name of the loss or score (default for a loss: validation_loss, eval_loss or val_loss)",
    )
    parser.add_argument(
        "--penalty",
        type=float,
        default=1.0,
        metavar="A",
        help="parameter a of the loss, step and score schemes (default: 1)",
    )
    parser.add_argument("--beta", type=float, default=0.9, help="decay for --weights ema (default: 0.9)")
    parser.add_argument(
        "--k", type=int, default=0, help="number of newest checkpoints to average with --weights last-k"
    )
    parser.add_argument(
        "--evaluate",
        metavar="COMMAND",
        help="for --weights greedy: prints the score of the checkpoint at {} as its last line; runs without a shell",
    )
    parser.add_argument(
        "--maximize", action="store_true", help="higher scores of --evaluate are better (default: lower)"
    )
    parser.add_argument(
        "--moments",
        choices=("drop", "average"),
        default="drop",
        help="drop or average the optimizer state (default: drop)",
    )
    parser.add_argument("--masters", action="store_true", help="also keep the averaged float32 master copies")
    parser.add_argument(
        "--int-policy",
        choices=INT_POLICIES,
        default="equal",
        help="how to merge integer tensors that differ (default: equal, which fails if they do)",
    )
    add_layout(parser)
    add_writing(parser)


def run(arguments: argparse.Namespace, console: Console) -> int:
    if len(arguments.sources) < 2:
        raise UsageError("merge needs at least two checkpoints", given=len(arguments.sources))
    with contextlib.ExitStack() as stack:
        readers = [stack.enter_context(open_reader(arguments, path, console)) for path in arguments.sources]
        if same_identity(readers):
            console.note("the same checkpoint is given twice, so it counts twice")
        readers = under_same_names(readers, arguments, console)
        every = [reader.checkpoint for reader in readers]
        arguments.to = transfer.target_spec(arguments.to, every[base_of(every, weigh(arguments, every))])
        if arguments.weights == "greedy":
            return _greedy(readers, arguments, console)
        return _write(readers, arguments, console)


def _greedy(readers: Sequence[Reader], arguments: argparse.Namespace, console: Console) -> int:
    """Every candidate is written from the sources as the output is, so the output has the bits that were scored."""
    quiet = Quiet(json=False, verb=console.verb, progress=not arguments.no_progress)

    def only(members: Sequence[int], **changes: Any) -> tuple[list[Reader], argparse.Namespace]:
        changes.setdefault("resume", arguments.resume and isinstance(place_of(arguments.out), Path))
        changes["sources"] = [arguments.sources[index] for index in members]
        return [readers[index] for index in members], argparse.Namespace(**vars(arguments) | changes)

    def write_candidate(members: Members, path: Place) -> None:
        _write(*only(members, out=path, no_sync=True, resume=False), quiet)

    soup = Soup(readers, write_candidate, arguments, console)
    ranking = arguments.values and _values(arguments, [reader.checkpoint for reader in readers], "score")
    if arguments.dry_run:
        count = len(readers) if ranking else 2 * len(readers) - 1
        console.note(f"up to {count} candidates of this size would be written and evaluated, one at a time")
        return _write(readers, arguments, console)
    _write(*only(range(len(readers)), dry_run=True), quiet)  # refuses different models before any is evaluated
    with soup.chosen(ranking) as (members, record):
        return _write(*only(members), console, greedy=record)


def _write(readers: Sequence[Reader], arguments: argparse.Namespace, console: Console, **report: Any) -> int:
    """Write one average, and leave the readers open. `report` is added to its metadata and to the JSON result."""
    every = [reader.checkpoint for reader in readers]
    weights = weigh(arguments, every)
    about = {
        "weights": arguments.weights,
        "sources": sorted(
            ({"id": one.id, "step": step_of(one), "weight": w} for one, w in zip(every, weights, strict=True)),
            key=lambda source: (source["step"] or 0.0, str(source["id"]), source["weight"]),
        ),
        **report,
    }
    masters, dtype = _precision(arguments.to, every)
    merged = Merged(
        readers,
        weights,
        moments=arguments.moments == "average",
        masters=arguments.masters or masters,
        dtype=dtype,
        int_policy=arguments.int_policy,
        about=about,
    )
    _refuse_idle_options(merged.checkpoint, arguments.to, arguments)
    for note in _notes(merged, weights, arguments):
        console.note(note)
    if others := {key for one in every for key in other_modules(one)} - other_modules(merged.checkpoint).keys():
        console.note(f"only the model is averaged, and these modules are left out: {', '.join(sorted(others))}")
    transfer.note_own_format(merged.checkpoint, arguments.to, console)
    losses = [] if arguments.weights == "greedy" else factor_conflicts(readers, weights)  # Greedy scores its result.
    wanted = Wanted(memory_extra=arguments.jobs * 6 * MERGE_BYTES, weights_only=arguments.moments == "drop")
    job = transfer.Transfer(
        target=place_of(arguments.out),
        spec=arguments.to,
        wanted=replace(wanted, losses=tuple(losses)),
        parents=tuple(checkpoint.id for checkpoint in every if checkpoint.id),
        bytes_read=sum(_read_bytes(merged, reader) for reader in readers),
        report=report,
    )
    return transfer.run(merged, job, arguments, console)


def _precision(spec: str, every: Sequence[Checkpoint]) -> tuple[bool, str]:
    """Return whether the target trains from master copies that all sources have, and the dtype that it asks for."""
    if spec.startswith(transfer.HOLDFAST):
        return False, ""
    target = parse_target(spec)
    first, *others = ({name for name, state in one.states if state == "fp32"} for one in every)
    masters = keeps_of(target.kind, target.options.get("masters")).masters and all(one == first for one in others)
    asked = target.options.get("dtype") if target.kind in ("hf", "peft") else ""
    return masters, float_dtype(asked) if asked else ""


def _refuse_idle_options(merged: Checkpoint, spec: str, arguments: argparse.Namespace) -> None:
    """Reject --moments average and --masters if the sources lack that state or the target cannot store it."""
    keeps, tensors = keeps_of(spec.partition(":")[0]), merged.states.values()
    if arguments.moments == "average" and not (merged.groups or any(map(is_optimizer, tensors))):
        raise UsageError("--moments average has no effect: the checkpoints have no optimizer states")
    if arguments.moments == "average" and not keeps.optimizer:
        raise UsageError(f"--moments average has no effect with --to {spec}, which stores no optimizer")
    if arguments.masters and not any(tensor.state == "fp32" for tensor in tensors):
        raise UsageError("--masters has no effect: the checkpoints have no float32 master copies")
    if arguments.masters and not (keeps.masters or "masters=true" in spec):
        raise UsageError(
            f"--masters has no effect with --to {spec}, which stores no master copies",
            next="add the target's option masters=true to write them as the weights",
        )


def _notes(merged: Merged, weights: Sequence[float], arguments: argparse.Namespace) -> Iterator[str]:
    every, base = [reader.checkpoint for reader in merged.sources], arguments.sources[merged.base]
    if arguments.weights not in ("uniform", "greedy"):
        yield "weights: " + ", ".join(f"{path} {w:.6g}" for path, w in zip(arguments.sources, weights, strict=True))
    if any(ONE_RANK in notes_of(checkpoint) for checkpoint in every):  # a merge drops its sources' notes
        yield ONE_RANK
    if merged.lone.constants:
        yield f"constant buffers that not all checkpoints store are left out: {some(sorted(merged.lone.constants))}"
    if arguments.moments == "average":
        yield "the averaged optimizer state is only a starting point: no real optimizer ever had this state"
    elif any(one.groups or any(map(is_optimizer, one.states.values())) for one in every):
        yield "optimizer states are left out (--moments average keeps an average)"
    if framework_of(merged.checkpoint) or merged.checkpoint.opaque:
        yield f"everything but the averaged tensors is taken from {base}"
    if differing := [*differing_settings(every), *merged.differing_files]:
        yield f"the checkpoints differ in {some(differing)}; the values from {base} are used"
    if framework_of(merged.checkpoint):
        files = sorted({name for one in every for name in one.opaque} - merged.checkpoint.opaque.keys())
        if arguments.moments == "drop":
            yield f"scheduler, RNG and loop state are left out{': ' + some(files) if files else ''}"
        return
    rest = Keeps(values=False, texts=False, rest=False, files=frozenset(["companion"]))
    yield from dict.fromkeys(line for one in every for line in left_out(one, rest))


def _read_bytes(merged: Merged, reader: Reader) -> int:
    have = reader.checkpoint
    masters = {name for name, state in have.states if state == "fp32"}
    keys = [
        (name, "fp32" if state == "weight" and name in masters else state) for name, state in merged.checkpoint.states
    ]
    return sum(have.states[key].nbytes for key in keys if key in have.states)


def weigh(arguments: argparse.Namespace, checkpoints: Sequence[Checkpoint]) -> list[float]:
    """Return the weight of each checkpoint."""
    mode, count = arguments.weights, len(checkpoints)
    if mode in ("uniform", "greedy"):
        return kernels.normalized([1.0] * count)
    if mode == "explicit":
        if arguments.values is None:
            raise UsageError("--weights explicit needs --values, with one value per checkpoint")
        return kernels.explicit(arguments.values, count)
    if mode in ("ema", "last-k"):
        steps = _values(arguments, checkpoints, "step")
        return kernels.ema(steps, arguments.beta) if mode == "ema" else kernels.last(steps, arguments.k)
    return kernels.kernel(mode, _values(arguments, checkpoints, kernels.KERNELS[mode][0]), arguments.penalty)


def _values(arguments: argparse.Namespace, checkpoints: Sequence[Checkpoint], what: str) -> list[float]:
    if arguments.values is not None:
        given: list[float] = arguments.values
        if len(given) != len(checkpoints):
            raise UsageError(
                "--values needs one value for each checkpoint", values=len(given), checkpoints=len(checkpoints)
            )
        return given
    metric = arguments.metric or (validation_loss_name(checkpoints) if what == "loss" else "")
    found = []
    for checkpoint, path in zip(checkpoints, arguments.sources, strict=True):
        value = metric_of(checkpoint, metric) if metric else step_of(checkpoint) if what == "step" else None
        if value is None:
            place = f"at {metric} " if metric else ""
            message = f"no {what} {place}in the metadata of the checkpoint's step: pass --values or --metric"
            raise UsageError(message, checkpoint=path, next=available(checkpoint))
        found.append(value)
    return found
