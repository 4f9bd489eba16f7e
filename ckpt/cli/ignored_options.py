"""Rejects options that would have no effect in the given combination. No I/O.

The rules see only the arguments. If an option has no effect because of the checkpoint's contents, such as `merge
--masters` without master copies, the verb itself rejects it. An option that permits or limits something
(`--allow-lossy`, `--no-progress`, `--jobs 1`) is accepted even if it ends up unused. A dry run accepts whatever the
real run accepts.
"""

import argparse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from ..universal.errors import UsageError


@dataclass(frozen=True, slots=True)
class Condition:
    """A condition that must hold for an option to have an effect."""

    holds: Callable[[argparse.Namespace], object]
    otherwise: str
    """Completes "--option has no effect ..."."""


def _weights(*modes: str) -> Condition:
    listed = modes[0] if len(modes) == 1 else f"{', '.join(modes[:-1])} or {modes[-1]}"
    return Condition(lambda given: given.weights in modes, f"without --weights {listed}")


def _threads(used: Callable[[argparse.Namespace], object], otherwise: str) -> list[Condition]:
    return [Condition(lambda given: given.jobs == 1 or used(given), f"{otherwise}, which uses one thread")]


def _to_holdfast(given: argparse.Namespace) -> bool:
    return bool(getattr(given, "to", "hf") == "holdfast")


def _keeps_optimizer_or_masters(given: argparse.Namespace) -> bool:
    return not {"optimizer", "masters"} <= set(given.drop.split(","))


_NO_TILES: Final = "on a result without optimizer states and master copies"
_KERNELS: Final = ("loss-power", "loss-exp", "step-power", "step-exp", "score-power")
_LAYOUT: Final = {"--set": [Condition(lambda given: given.layout, "without --layout")]}
_WRITING: Final = {
    **_LAYOUT,
    **{
        option: [Condition(_to_holdfast, "here: it applies only to Holdfast's format (--to holdfast)")]
        for option in ("--resume", "--archive", "--tile")
    },
    "--transformers": [
        Condition(lambda given: not given.layout, "with --layout, which decides the names"),
        Condition(
            lambda given: given.to.partition(":")[0] not in ("holdfast", "hf", "peft", "trainer"),
            "with this target, which keeps the names of save_pretrained()",
        ),
    ],
    "--jobs": _threads(_to_holdfast, "with a target other than --to holdfast"),
}
_COPYING: Final = Condition(lambda given: given.keep_last is None, "with --keep-last, which writes no checkpoint")
_KEEP_LAST: Final = Condition(lambda given: given.keep_last is not None, "without --keep-last")
_KEEP_BEST: Final = Condition(lambda given: given.keep_best, "without --keep-best")
_WRITE_OPTIONS: Final = ("--to", "--layout", "--max-memory", "--allow-lossy", "--no-sync", "--no-verify")

RULES: Final[Mapping[str, Mapping[str, Sequence[Condition]]]] = {
    "inspect": {**_LAYOUT, "--jobs": _threads(lambda given: False, "when reading headers")},
    "verify": {
        "--seed": [Condition(lambda given: given.sample, "without --sample")],
        "--jobs": _threads(lambda given: not (given.quick or given.sample), "with --quick or --sample"),
    },
    "adopt": {"--jobs": _threads(lambda given: given.digest, "on adopt without --digest")},
    "convert": _WRITING,
    "reshard": _WRITING,
    "export": _WRITING,
    "slice": {**_LAYOUT, "--jobs": _threads(lambda given: False, "on slice")},
    "diff": _LAYOUT,
    "merge": {
        **_WRITING,
        "--resume": [
            Condition(
                lambda given: _to_holdfast(given) or given.weights == "greedy",
                "here: it applies only to Holdfast's format (--to holdfast) and to --weights greedy",
            )
        ],
        "--values": [_weights("explicit", "greedy", "ema", "last-k", *_KERNELS)],
        "--metric": [
            _weights("ema", "last-k", *_KERNELS),
            Condition(lambda given: given.values is None, "with --values, which replaces it"),
        ],
        "--tile": [
            *_WRITING["--tile"],
            Condition(lambda given: given.moments == "average" or given.masters, _NO_TILES),
        ],
        "--penalty": [_weights(*_KERNELS)],
        "--evaluate": [_weights("greedy")],
        "--maximize": [_weights("greedy")],
        "--beta": [_weights("ema")],
        "--k": [_weights("last-k")],
    },
    "repair": {},
    "rollback": {
        "--jobs": _threads(lambda given: False, "on rollback"),
        "--skip-steps": [Condition(lambda given: not given.undo, "with --undo")],
    },
    "prune": {
        **{option: [_COPYING, *_WRITING.get(option, ())] for option in ("--drop", *_WRITE_OPTIONS, *_WRITING)},
        "--jobs": _threads(lambda given: given.keep_last is None and _to_holdfast(given), "with --keep-last or --to"),
        "--tile": [_COPYING, *_WRITING["--tile"], Condition(_keeps_optimizer_or_masters, _NO_TILES)],
        "--keep-best": [_KEEP_LAST],
        "--metric": [_KEEP_LAST, _KEEP_BEST],
        "--best": [_KEEP_LAST, _KEEP_BEST],
    },
}
"""Verb -> option -> the conditions that must all hold."""


def refuse_ignored(parser: argparse.ArgumentParser, verb: str, argv: Sequence[str], given: argparse.Namespace) -> None:
    """Raise UsageError for the first option in `argv` that would be ignored; `given` is `argv` parsed."""
    seen: dict[str, str] = {}
    for option, value in typed_options(parser, argv):
        for condition in RULES[verb].get(option, ()):
            if not condition.holds(given):
                raise UsageError(f"{option} has no effect {condition.otherwise}", next="remove it, or see --help")
        repeatable = isinstance(parser._option_string_actions[option], argparse._AppendAction)
        key = f"--set {value.partition('=')[0]}" if option == "--set" else f"{option} {value}" if repeatable else option
        if seen.setdefault(key, value) != value:
            raise UsageError(
                f"{option} {seen[key]} has no effect: {option} {value} replaces it", next="pass it only once"
            )


def typed_options(parser: argparse.ArgumentParser, argv: Sequence[str]) -> list[tuple[str, str]]:
    """Return the options in `argv`, each with its value or "". `parser` must already have accepted `argv`."""
    found, words = [], iter(argv)
    for word in words:
        if word == "--":
            break
        option, equals, value = word.partition("=")
        if (action := parser._option_string_actions.get(option)) is not None:
            found.append((option, value if equals or action.nargs == 0 else next(words)))
    return found
