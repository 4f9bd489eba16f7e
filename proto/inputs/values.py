"""The one parser each for paths, sizes, durations and numbers. Each raises InputError."""

import argparse
import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Final, Protocol

from . import limits
from .limits import InputError, excerpt

_NUMBER: Final = r"(?:\d[\d_]*\.?[\d_]*|\.\d[\d_]*)(?:e[+-]?\d+)?"
_URL: Final = re.compile(r"[a-z][a-z0-9+.:_-]*://", re.IGNORECASE)
_COLLAPSED_URL: Final = re.compile(r"(s3a?|gc?s|az|abfss?|wasbs?|hdfs|hf|oss|https?|s?ftp|ssh|file):/", re.IGNORECASE)
"""pathlib turns s3://bucket into s3:/bucket."""
_URL_SECRETS: Final = re.compile(r"(?<=/)[^/:@]*:[^@]*@|(?<=://)[^/@]*@|\?.*", re.DOTALL)
"""A user name and password, and a query, which holds the signature of a presigned URL."""
_SIZE_UNITS: Final = ("", "k", "m", "g", "t", "p")
_SECONDS: Final = {
    name: seconds
    for seconds, names in (
        (1e-3, "ms msec msecs millisecond milliseconds"),
        (1.0, "s sec secs second seconds"),
        (60.0, "m min mins minute minutes"),
        (3600.0, "h hr hrs hour hours"),
        (86400.0, "d day days"),
    )
    for name in names.split()
}


class _PathLike(Protocol):
    def __fspath__(self) -> str: ...


def parse_path(given: str | _PathLike, what: str = "") -> Path:
    """Return the local path that a user means. Parsing the result again gives the same path.

    A leading `~` or `~user` is expanded, because shells do not expand it in `--option=~/x`, in quotes or in Python.

    Args:
        given: The path as the user wrote it.
        what: The option or argument, for the error message.

    Raises:
        InputError: `given` is a URL or cannot be a path.
    """
    prefix = f"{what}: " if what else ""
    text = given.__fspath__() if hasattr(given, "__fspath__") else given
    if not isinstance(text, str):
        raise InputError(f"{prefix}expected a path as str or pathlib.Path, got {type(text).__name__}")
    if "\0" in text or len(text.encode(errors="replace")) > limits.PATH_BYTES:
        raise InputError(f"{prefix}{excerpt(text)} is not a path: at most {limits.PATH_BYTES} bytes, and no NUL")
    if _URL.match(text.lstrip()) or _COLLAPSED_URL.match(text):
        shown = _URL_SECRETS.sub("", text)
        advice = "remove file://" if text.lower().startswith("file:") else "mount the storage, or copy the files"
        raise InputError(f"{prefix}{excerpt(shown, 200)} is a URL, but a local path is needed; {advice}")
    path = Path(text)
    if not text.startswith("~"):
        return path.absolute() if str(path).startswith("~") else path  # pathlib drops the "./" of "./~"
    try:
        return path.expanduser()
    except RuntimeError:  # no such user: a shell leaves the word alone too
        return path


def parse_number(text: str) -> float:
    """Return the finite number in `text`, in any spelling that Python's float() reads."""
    value = _float(text)
    if not math.isfinite(value):
        raise InputError(f"expected a number, not {excerpt(text)}{_comma_advice(text)}")
    return value


def parse_size(text: str) -> int:
    """Return the bytes in "4096", "256M", "1.5 GiB" or "2e9". K, KB and KiB all mean 1024, and so on up to P."""
    match = re.fullmatch(rf"({_NUMBER})\s*([kmgtp]?)i?(?:b|bytes?)?", _word(text))
    value = _float(match[1]) * 1024 ** _SIZE_UNITS.index(match[2]) if match else math.nan
    if math.isnan(value):
        raise InputError(f"not a size: {excerpt(text)} (like 256M or 1.5G){_comma_advice(text)}")
    if value > limits.SIZE_BYTES:
        raise InputError(f"the size {excerpt(text)} is above the limit of 2^{limits.SIZE_BYTES.bit_length() - 1} bytes")
    return int(value)


def parse_duration(text: str, *, zero: bool = False) -> float:
    """Return the seconds in "90", "500ms", "2 min", "1h30m", "01:30:00" or Slurm's "1-12:00:00".

    Args:
        text: The duration. A number without a unit counts seconds.
        zero: Accept a duration of 0.
    """
    value = _seconds(_word(text))
    if not (value >= 0 if zero else value > 0):
        least = "" if math.isnan(value) else "; it must be 0 or more" if zero else "; it must be above 0"
        advice = "; with colons write H:MM:SS" if ":" in text else _comma_advice(text)
        raise InputError(f"expected a time such as 5s, 500ms or 2m, not {excerpt(text)}{least or advice}")
    if math.isinf(value):
        raise InputError(f"expected a finite time, not {excerpt(text)}; give a large one, such as 999d")
    return min(value, limits.DURATION_S)


def _seconds(word: str) -> float:
    if clock := re.fullmatch(r"(?:(\d+)-)?(\d+):([0-5]\d):([0-5]\d(?:\.\d+)?)", word):
        return sum(float(part or 0) * unit for part, unit in zip(clock.groups(), (86400, 3600, 60, 1), strict=True))
    total, before, rest = 0.0, math.inf, word.removeprefix("+")
    while part := re.match(rf"({_NUMBER})\s*([a-z]+)\s*", rest):
        unit = _SECONDS.get(part[2], math.inf)
        if unit >= before:  # an unknown unit, or units that do not descend
            break
        total, before, rest = total + _float(part[1]) * unit, unit, rest[part.end() :]
        if not rest:
            return total
    return _float(word)


def _word(text: str) -> str:
    return text.strip().lower() if len(text) <= limits.VALUE_CHARS else ""


def _float(text: str) -> float:
    """NaN, which fails every comparison, if `text` is not a number."""
    try:
        return float(_word(text))
    except ValueError:
        return math.nan


def _comma_advice(text: str) -> str:
    return "; write a decimal point, and no thousands separators" if re.search(r"\d,\d", text) else ""


def argument_type[T](parse: Callable[[str], T]) -> Callable[[str], T]:
    """Adapt a parser for argparse's `type=`, so that its error is reported with the option's name."""

    def parsed(text: str) -> T:
        try:
            return parse(text)
        except InputError as error:
            raise argparse.ArgumentTypeError(str(error)) from None

    return parsed


path_argument: Final = argument_type(parse_path)
size_argument: Final = argument_type(parse_size)
duration_argument: Final = argument_type(parse_duration)
