"""Parses the text of an event log, which a crash may have left with incomplete lines. No I/O."""

import json
import re
from collections.abc import Iterator
from typing import Any

from holdfast.proto.inputs.limits import InputError, excerpt


def events_in(text: str) -> list[dict[str, Any]]:
    """Return the events of a record, skipping lines that a crash or a full disk left incomplete."""
    return [event for line in text.split("\n") if (event := _event(line))]


def read_events(text: str) -> list[dict[str, Any]]:
    """Return the events of a user-supplied record. Raises ConfigError for a line that is not an event.

    An incomplete line is skipped without an error, because a killed coordinator can leave one.
    """
    return [event for _, event in numbered_events(text)]


def numbered_events(text: str) -> Iterator[tuple[int, dict[str, Any]]]:
    """Like read_events(), with the number of each event's line."""
    for number, line in enumerate(text.split("\n"), 1):
        if event := _event(line):
            yield number, event
        elif line.strip("\0 \t") and not _is_torn(line):
            raise InputError(f"line {number} is not an event of holdfast run: {excerpt(line)}; correct or remove it")


def torn_lines(text: str) -> list[int]:
    """Return the numbers of the lines that `read_events` skips. Empty if `text` is not an event record."""
    return [number for number, line in enumerate(text.split("\n"), 1) if _is_torn(line)] if is_record(text) else []


def is_record(text: str) -> bool:
    """Whether the text has an event."""
    return re.search(r'^[ \t]*\{.*"event"', text, re.MULTILINE) is not None


def _event(line: str) -> dict[str, Any] | None:
    try:
        event = json.loads(line)
    except ValueError, RecursionError:
        return None
    return event if isinstance(event, dict) and "event" in event else None


def _is_torn(line: str) -> bool:
    """Whether a line is the start of an event whose end was never written."""
    outside_strings = re.sub(r'"(?:[^"\\]|\\.)*+(?:"|\\?$)', "", line)
    return line.startswith("{") and outside_strings.count("{") > outside_strings.count("}")
