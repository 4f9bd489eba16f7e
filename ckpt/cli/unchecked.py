"""Formats the files that `verify`, `diff` and `adopt` did not cover, given as a mapping from file to reason."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

NAMES_MAX: Final = 40


def as_json(unchecked: Mapping[str, str]) -> list[dict[str, str]]:
    return [{"file": file, "reason": reason} for file, reason in sorted(unchecked.items())]


def as_lines(unchecked: Mapping[str, str], label: str = "not checked") -> list[str]:
    """Return one line per reason."""
    lines = []
    for reason in sorted(set(unchecked.values())):
        names = sorted(file for file, its in unchecked.items() if its == reason)
        more = f" and {len(names) - NAMES_MAX} more; --json lists all" if len(names) > NAMES_MAX else ""
        lines.append(f"{label} ({reason}): {', '.join(names[:NAMES_MAX])}{more}")
    return lines
