"""Reasons why a protected run differs from the script without Holdfast, even if nothing fails.

The reasons are global to the process, because some arise before protect(). loop.py prints them as one line.
"""

from typing import Final

HEADLINE: Final = "results may differ from those of the same script without Holdfast"
_reported: set[str] = set()
_new: list[str] = []


def note(reason: str) -> None:
    """Add a reason, unless it was already added."""
    if reason not in _reported and reason not in _new:
        _new.append(reason)


def line() -> str:
    """A message with the reasons that have not been reported yet; empty if there are none."""
    if not _new:
        return ""
    text = f"{HEADLINE}: {'; '.join(_new)}"
    _reported.update(_new)
    _new.clear()
    return text
