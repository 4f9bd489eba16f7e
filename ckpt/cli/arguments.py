"""Command-line options and argument types that the verbs share.

This module opens no files. Every invalid argument raises UsageError, which is reported as one line with exit code 2.
"""

import argparse
import re
from pathlib import Path
from typing import Final, NoReturn

from holdfast.proto.inputs.limits import VALUE_CHARS
from holdfast.proto.inputs.values import size_argument

from ..remote.location import Location, Place
from ..universal.disk import place_of
from ..universal.errors import UsageError

MODEL_ORDER: Final = "model-order"
"""The value of --param-names that accepts the names which a reader has inferred."""
JOBS_MAX: Final = 256
SOURCES: Final = ("path", "source", "sources", "a", "b", "copies")
TARGETS: Final = ("target", "out")
"""Names of the arguments, across all verbs, that hold input paths and output paths."""

size: Final = size_argument


class Parser(argparse.ArgumentParser):
    """An ArgumentParser that raises UsageError instead of exiting."""

    verb: str

    def error(self, message: str) -> NoReturn:
        raise UsageError(message, next=f"{self.prog} --help")


def make_parser(verb: str, about: str, examples: str) -> Parser:
    """Create a verb's parser with the options that all verbs share."""
    parser = Parser(
        prog=f"holdfast ckpt {verb}",
        description=f"{verb}: {about}.",
        epilog=f"examples:\n{examples}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.verb = verb
    common = parser.add_argument_group("common options")
    common.add_argument("--json", action="store_true", help="print the result as one JSON object on stdout")
    common.add_argument("--no-progress", action="store_true", help="do not show a progress bar, even on a terminal")
    common.add_argument(
        "--jobs", type=jobs, default=2, metavar="N", help="number of threads that read and write (default: 2)"
    )
    return parser


def add_layout(parser: Parser) -> None:
    """Add the options that apply a mapping of tensor names and shapes."""
    group = parser.add_argument_group("mapping")
    group.add_argument(
        "--layout",
        action="append",
        default=[],
        metavar="MAP",
        help="mapping file or built-in mapping to apply; MAP:reverse applies it backwards; can be repeated",
    )
    group.add_argument(
        "--set", action="append", default=[], metavar="NAME=N", help="set a variable of the mapping; can be repeated"
    )


def add_writing(parser: Parser) -> None:
    """Add the options of the verbs that write a checkpoint."""
    group = parser.add_argument_group("writing")
    group.add_argument(
        "--dry-run", action="store_true", help="estimate bytes, time and memory and list any losses, but write nothing"
    )
    group.add_argument(
        "--max-memory",
        type=size,
        default=0,
        metavar="256M",
        help="memory limit; the command fails if it cannot stay below it",
    )
    group.add_argument(
        "--resume", action="store_true", help="resume an interrupted write (Holdfast format only) or greedy merge"
    )
    group.add_argument("--allow-lossy", action="store_true", help="accept the losses that --dry-run lists")
    group.add_argument(
        "--no-sync", action="store_true", help="do not flush to disk; faster, but disk errors can go unnoticed"
    )
    group.add_argument("--no-verify", action="store_true", help="do not verify digests while reading")
    if parser.verb != "export":
        group.add_argument(
            "--transformers",
            type=release,
            metavar="4.57",
            help="give a model folder's tensors the names that they have in this release of transformers "
            "(default: the installed one, or else the one that saved the folder)",
        )
    group.add_argument("--archive", action="store_true", help="compress the output (Holdfast format only)")
    group.add_argument("--tile", action="store_true", help="store large optimizer tensors as tiles along dim 1")


def path(text: str) -> str:
    """Return a file, folder or URL as the verbs print it. Raises UsageError if it is invalid."""
    parsed = place_of(text)
    return str(parsed) if text.startswith("~") or "://" in text else text


def parse_paths(arguments: argparse.Namespace) -> list[Place]:
    """Apply `path` to the SOURCES and TARGETS of any verb, in place. Return the sources."""
    sources = []
    for name in (*SOURCES, *TARGETS):
        if not (given := getattr(arguments, name, None)):
            continue
        parsed = [path(text) for text in given] if isinstance(given, list) else [path(str(given))]
        setattr(arguments, name, parsed if isinstance(given, list) else parsed[0])
        sources += parsed if name in SOURCES else []
    return [place_of(text) for text in sources]


def local_only(text: str, reason: str) -> Path:
    """Return a path argument for which a URL makes no sense. `reason` says why, and what to do instead."""
    place = place_of(text)
    if isinstance(place, Location):
        raise UsageError(f"{place} is a URL, but {reason}")
    return place


def jobs(text: str) -> int:
    """Argument type for a thread count."""
    if not text.isascii() or not text.isdigit() or len(text) > VALUE_CHARS or not 1 <= int(text) <= JOBS_MAX:
        raise argparse.ArgumentTypeError(f"expected an integer from 1 to {JOBS_MAX}, not {text!r}")
    return int(text)


def release(text: str) -> str:
    """Argument type for a library's version."""
    if not re.fullmatch(r"\d{1,3}(\.\d{1,3}){0,2}", text, re.ASCII):
        raise argparse.ArgumentTypeError(f"expected a version such as 4.57 or 5, not {text!r}")
    return text


def share(text: str) -> float:
    """Argument type for a fraction in (0, 1]."""
    try:
        value = float(text)
    except ValueError:
        value = 0.0
    if not 0 < value <= 1:
        raise argparse.ArgumentTypeError(f"expected a number above 0 and at most 1, not {text!r}")
    return value


def floats(text: str) -> list[float]:
    """Argument type for comma-separated numbers."""
    try:
        return [float(word) for word in text.split(",")]
    except ValueError:
        raise argparse.ArgumentTypeError(f"expected numbers separated by commas, not {text!r}") from None


def variables(pairs: list[str]) -> dict[str, int]:
    """Parse the values of all `--set NAME=N` options."""
    found = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or not re.fullmatch(r"[A-Za-z_]\w*", name) or not re.fullmatch(r"-?\d{1,18}", value):
            raise UsageError("--set takes NAME=N, where N is an integer", got=pair)
        found[name] = int(value)
    return found
