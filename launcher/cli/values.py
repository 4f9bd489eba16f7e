"""The argument parser shared by the commands, and the types of their numeric options. Every error is one line."""

import argparse
import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, NoReturn

from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs import limits
from holdfast.proto.inputs.limits import InputError, excerpt
from holdfast.proto.inputs.text import read_text as read_text_file
from holdfast.proto.inputs.values import duration_argument, parse_number
from holdfast.proto.log import terminal

from ..event_lines import torn_lines

parse_seconds: Final = duration_argument


class OneLineParser(argparse.ArgumentParser):
    """A parser that shows examples below its help and reports errors without the usage text."""

    def __init__(self, prog: str, description: str, examples: str = "", *, abbreviations: bool = True) -> None:
        raw = argparse.RawDescriptionHelpFormatter
        super().__init__(prog, None, description, examples, formatter_class=raw, allow_abbrev=abbreviations)

    def error(self, message: str) -> NoReturn:
        """Raise ConfigError instead of exiting."""
        raise ConfigError(f"{message} (see {self.prog} --help)")


def given_options(parser: argparse.ArgumentParser, argv: Sequence[str]) -> set[str]:
    """Return the first long name of each option that a valid `argv` sets, even to its default value."""
    options = [action for action in parser._actions if action.option_strings]
    parsed = parser.parse_args(list(argv), argparse.Namespace(**{action.dest: None for action in options}))
    given = (action.option_strings for action in options if getattr(parsed, action.dest) is not None)
    return {min(names, key=lambda name: not name.startswith("--")) for names in given}


def unused_options(given: Collection[str], rules: Mapping[str, str | None]) -> list[str]:
    """Describe the given options that have no effect.

    Args:
        given: The result of `given_options`.
        rules: Maps space-separated option names to the reason why they have no effect, or to None if they have one.
    """
    found, reported = [], set[str]()
    for names, circumstance in rules.items():
        unused = [name for name in names.split() if name in given and name not in reported]
        if circumstance and unused:
            found.append(f"{', '.join(unused)} {'has' if len(unused) == 1 else 'have'} no effect {circumstance}")
            reported.update(unused)
    return found


def refuse_unused(given: Collection[str], rules: Mapping[str, str | None]) -> None:
    """Raise ConfigError if `unused_options` finds any."""
    if found := unused_options(given, rules):
        raise ConfigError(f"{'; '.join(found)}; remove the unused options")


def refuse_overwriting(outputs: Mapping[str, Path | None], inputs: Collection[Path]) -> None:
    """Raise ConfigError if an output option names an input file, or the file of another output option."""
    taken = {_identity(path): "a file that this command reads" for path in inputs}
    for option, path in outputs.items():
        if path is None or (file := _identity(path)) is None:
            continue
        if file in taken:
            raise ConfigError(f"cannot write {path}: {option} would overwrite {taken[file]}; choose another name")
        taken[file] = f"the output of {option}"


def _identity(path: Path) -> Path | None:
    """Return the resolved path, or None if writing does not replace its content, as with a pipe."""
    try:
        return path.resolve() if path.is_file() or not path.exists() else None
    except OSError, RuntimeError:
        return None


def positive(text: str) -> float:
    """Parse a number above 0. Raises argparse.ArgumentTypeError."""
    return _number(text, 1 / limits.NUMBER, "above 0")


def not_negative(text: str) -> float:
    """Parse a number of at least 0. Raises argparse.ArgumentTypeError."""
    return _number(text, 0.0, "of at least 0")


def _number(text: str, least: float, wanted: str) -> float:
    try:
        value = parse_number(text)
    except InputError:
        value = -1.0
    if least <= value <= limits.NUMBER:
        return value
    bounds = f"from {least:g} to {limits.NUMBER:g}" if value > 0 else wanted
    raise argparse.ArgumentTypeError(f"expected a number {bounds}, got {excerpt(text)}")


def at_least(least: int, most: int = limits.COUNT) -> Callable[[str], int]:
    """Return an argparse type for integers from `least` to `most`."""

    def count(text: str) -> int:
        if not text.isdecimal() or len(text) > limits.VALUE_CHARS or int(text) < least:
            raise argparse.ArgumentTypeError(f"expected an integer of at least {least}, got {excerpt(text)}")
        if int(text) > most:
            raise argparse.ArgumentTypeError(f"{text} is above the limit of {most:,}")
        return int(text)

    return count


def read_text(option: str, path: str | Path) -> str:
    """Read the record, report or trace that an option names. Raises ConfigError."""
    return read_text_file(path, option, limit_bytes=limits.RECORD_BYTES)


def read_record(option: str, path: str | Path) -> str:
    """Like `read_text`, but warn if the file is an event record with partially written lines."""
    text = read_text(option, path)
    if torn := torn_lines(text):
        others = f" and {len(torn) - 1} more are" if torn[1:] else " is"
        warning = f"{option} {path}: line {torn[0]}{others} incomplete (crash or full disk?) and will be skipped"
        terminal.warning(f"warning: {warning}")
    return text


@contextlib.contextmanager
def naming(option: str, value: object) -> Iterator[None]:
    """Prefix any ConfigError that the block raises with an option and its value."""
    try:
        yield
    except ConfigError as error:
        raise ConfigError(f"{option} {value}: {error}") from None
