"""Entry point of `holdfast ckpt`: dispatches to a verb, and maps errors to one line on stderr and a stable exit code.

A verb is a module that defines `EXAMPLES`, `add(parser)` to declare its arguments, and `run(arguments, console)`, which
returns the exit code. Only the requested verb is imported. An unexpected exception is a bug in Holdfast and keeps its
traceback.
"""

import difflib
import importlib
import shlex
import sys
from collections.abc import Mapping, Sequence
from typing import Any, Final

from holdfast.proto.errors import HoldfastError
from holdfast.proto.inputs.terminal import discard, printable

from ..universal.errors import CheckpointError, CorruptError, IncompleteError, UsageError
from ..universal.lfs_hint import naming_lfs_pointers
from ..util.gc_pause import uncollected
from .arguments import Parser, make_parser, parse_paths
from .console import Console
from .ignored_options import refuse_ignored

VERBS: Final[Mapping[str, tuple[str, str]]] = {
    "inspect": ("inspect", "show the contents of a checkpoint, reading only its headers"),
    "verify": ("verify", "check a checkpoint for corrupt or missing data"),
    "adopt": ("adopt", "write a manifest for another framework's checkpoint without changing its files"),
    "convert": ("convert", "convert a checkpoint to Holdfast's format or another supported format"),
    "reshard": ("convert", "rewrite a checkpoint in a framework's native format for a different number of ranks"),
    "export": ("convert", "export the weights as a Hugging Face model folder"),
    "slice": ("slice", "write one rank's shard to a file or to stdout"),
    "diff": ("diff", "compare two checkpoints by bits, ULPs and values"),
    "merge": ("merge", "average several checkpoints into one"),
    "repair": ("repair", "restore damaged chunks from copies whose digests match"),
    "prune": ("prune", "drop state such as the optimizer from a checkpoint, or remove a run's old checkpoints"),
    "rollback": ("rollback", "take a stopped experiment back to an earlier checkpoint, or undo that"),
}

USAGE: Final = """\
usage: holdfast ckpt VERB ... (holdfast ckpt VERB --help)

Work with checkpoints without installing the framework that wrote them. Supported formats: DeepSpeed ZeRO, PyTorch
DCP and FSDP2, Megatron, Hugging Face, torch.save and Holdfast. No code in a checkpoint is ever executed.
Sources and targets are local paths, or s3:// and gs:// URLs.

verbs:
{verbs}

examples:
  holdfast ckpt inspect checkpoints/global_step100
  holdfast ckpt verify --full run/step-00000100
  holdfast ckpt reshard checkpoints/global_step100 out --to deepspeed:zero3,dp=6
  holdfast ckpt export checkpoints/global_step100 my-model

exit codes: 0 ok, 1 corrupt or different, 2 usage, 3 incomplete, 4 mapping, 5 unsafe, 6 storage, 7 lossy
"""

NEXT: Final[Mapping[int, str]] = {
    1: "run `holdfast ckpt verify` to list all faults, or `holdfast ckpt repair` to restore from a copy",
    3: "restore the missing data, or use another checkpoint",
    4: "see docs/reference/mapping-files.md; `holdfast ckpt inspect --tensors` lists names and shapes",
    5: "nothing was executed; check where the file came from, and have it saved again as safetensors",
    7: "pass --allow-lossy to accept the loss",
}


def main(argv: Sequence[str]) -> int:
    """Run `holdfast ckpt`.

    Args:
        argv: The command-line arguments after `ckpt`, starting with the verb.

    Returns:
        The exit code: 0 success, 1 corrupt (or different, for `diff`), 2 usage error, 3 incomplete checkpoint, 4
        mapping error, 5 unsafe file, 6 storage error or out of memory, 7 lossy conversion refused, 130 interrupted.
    """
    arguments = list(argv)
    if not arguments or arguments[0] in ("-h", "--help", "help"):
        print(USAGE.format(verbs="\n".join(f"  {name:<9} {about}" for name, (_, about) in VERBS.items())), end="")
        return 0 if arguments else UsageError.exit_code
    try:
        return _run(arguments[0], arguments[1:])
    except HoldfastError as error:
        print(printable(one_line(arguments[0], error)), file=sys.stderr)
        return exit_code(error)
    except BrokenPipeError:  # the reader closed the pipe, as in `slice --out - | head`
        discard(sys.stdout.fileno())
        return 0
    except OSError as error:
        reason = error.strerror or str(error)
        print(printable(f"holdfast ckpt {arguments[0]}: error: {reason} [file={error.filename}]"), file=sys.stderr)
        return 6
    except MemoryError:
        print(f"holdfast ckpt {arguments[0]}: error: out of memory; next: use fewer --jobs", file=sys.stderr)
        return 6
    except KeyboardInterrupt:
        print(f"\nholdfast ckpt {arguments[0]}: interrupted; no partial target was left behind", file=sys.stderr)
        return 130


def _run(verb: str, argv: list[str]) -> int:
    if verb not in VERBS:
        near = difflib.get_close_matches(verb, VERBS, n=1)
        hint = f"did you mean {near[0]}?" if near else f"known: {' '.join(VERBS)}"
        raise UsageError(f"unknown verb {verb!r}; {hint}")
    name, about = VERBS[verb]
    with uncollected():
        module: Any = importlib.import_module(f"{__package__}.{name}")
        examples = module.EXAMPLES
        parser: Parser = make_parser(verb, about, examples if isinstance(examples, str) else examples[verb])
        module.add(parser)
        arguments = parser.parse_args(argv)
    refuse_ignored(parser, verb, argv, arguments)
    given = getattr(arguments, "source", None)
    sources = parse_paths(arguments)
    console = Console(json=arguments.json, verb=verb, progress=not arguments.no_progress)
    try:
        with naming_lfs_pointers(sources):
            code: int = module.run(arguments, console)
    except (CorruptError, IncompleteError) as error:
        from .source import earlier_checkpoint

        if given in argv and not getattr(arguments, "keep_last", None) and (earlier := earlier_checkpoint(given)):
            argv[argv.index(given)] = str(earlier)
            command = shlex.join(["holdfast", "ckpt", verb, *argv])
            error.fields["next"] = f"restore the newest checkpoint, or take an earlier one: {command}"
        raise
    return code


def exit_code(error: HoldfastError) -> int:
    """Return a checkpoint error's own exit code. Any other Holdfast error counts as a usage error."""

    return error.exit_code if isinstance(error, CheckpointError) else UsageError.exit_code


def one_line(verb: str, error: HoldfastError) -> str:
    """Format the error, its fields and a suggested next step as one line."""
    fields = {key: value for key, value in error.fields.items() if key != "next"}
    text = " ".join(str(HoldfastError(error.message, **fields)).split())
    hint = error.fields.get("next") or NEXT.get(exit_code(error), "")
    return f"holdfast ckpt {verb}: error: {text}" + (f"; next: {hint}" if hint else "")
