"""The parser of every verb, and times, counts and files in it: what is wrong is a ConfigError of one line."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from pathlib import Path
from typing import Final, NoReturn

from holdfast.proto.errors import ConfigError

UNITS: Final = {"ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0, "": 1.0}


class OneLineParser(argparse.ArgumentParser):
    """A parser with examples under its help, which refuses without printing the usage."""

    def __init__(self, prog: str, description: str, examples: str = "", *, abbreviations: bool = True) -> None:
        raw = argparse.RawDescriptionHelpFormatter
        super().__init__(prog, None, description, examples, formatter_class=raw, allow_abbrev=abbreviations)

    def error(self, message: str) -> NoReturn:
        """Raises ConfigError."""
        raise ConfigError(f"{message} (see {self.prog} --help)")


def _number(text: str) -> float:
    """NaN, which fails every comparison, for what is no finite number."""
    try:
        return float(text) if math.isfinite(float(text)) else math.nan
    except ValueError:
        return math.nan


def parse_seconds(text: str) -> float:
    """'5s', '500ms', '2m', '1h' or plain seconds. Raises argparse.ArgumentTypeError."""
    unit = next(unit for unit in UNITS if text.endswith(unit))
    if not (value := _number(text.removesuffix(unit))) > 0:
        raise argparse.ArgumentTypeError(f"a time such as 5s, 500ms or 2m, not {text!r}")
    return value * UNITS[unit]


def positive(text: str) -> float:
    """A number above 0. Raises argparse.ArgumentTypeError."""
    if not _number(text) > 0:
        raise argparse.ArgumentTypeError(f"a number above 0, not {text!r}")
    return float(text)


def not_negative(text: str) -> float:
    """A number from 0 up. Raises argparse.ArgumentTypeError."""
    if not _number(text) >= 0:
        raise argparse.ArgumentTypeError(f"a number from 0 up, not {text!r}")
    return float(text)


def at_least(least: int) -> Callable[[str], int]:
    """The type of an option that counts."""

    def count(text: str) -> int:
        if not text.isdecimal() or int(text) < least:
            raise argparse.ArgumentTypeError(f"a whole number from {least} up, not {text!r}")
        return int(text)

    return count


def read_text(option: str, path: str) -> str:
    """The file that an option names. Raises ConfigError."""
    try:
        return Path(path).read_text(encoding="utf-8", errors="replace")
    except OSError as error:
        raise ConfigError(f"{option} {path}: {error.strerror}") from None
