"""Checks the installed libraries when a feature starts in a rank, and warns once about an untested version."""

from __future__ import annotations

import functools
import os

from holdfast.proto import env
from holdfast.proto.log import terminal

from .compat.library import Library
from .compat.torch_table import TORCH


def require(library: Library, feature: str) -> None:
    """Raise ConfigError if `library` lacks a private name that `feature` needs.

    The search takes milliseconds, so a recovery repeats it only for an untested version, which another host may have.
    """
    is_replacement = os.environ.get(env.INCARNATION, "0") != "0"
    if not is_replacement or library.warning():
        library.require(feature)
    is_first = os.environ.get("RANK", "0") == "0" and not is_replacement
    launcher_has_warned = library is TORCH and env.AGENT in os.environ
    if is_first and not launcher_has_warned and (warning := library.warning()):
        _warn_once(warning)


@functools.cache
def _warn_once(warning: str) -> None:
    terminal.warning(f"warning: {warning}")
