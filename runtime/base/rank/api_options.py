"""The options of `holdfast run` that only one of Trainer and protect() implements. No I/O.

The launcher cannot know a script's API. Invariant: such an option leaves the other API as protected as without it.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Final

from holdfast.proto import env

from .config import Identity

_OF_TRAINER: Final = {env.RECOVERY: "--recovery", env.ZERO: "--zero", env.TRANSPORT: "--transport"}
_OF_PROTECT: Final = {
    env.WARM_STANDBYS: "--warm-standbys",
    env.KEEP_GLOBAL_BATCH: "--keep-global-batch",
}
REBUILDING: Final = ("auto", "neighbours")
"""The recovery modes that a protected script implements for its declared stages."""
_ASKS_NOTHING: Final = ("", "0", "exact", *REBUILDING)


def as_implemented(identity: Identity) -> Identity:
    """Give a protected script the snapshots back that an inexact mode has turned off or thinned out."""
    if not identity.own_loop:
        return identity
    if identity.recovery in ("exact", "auto"):
        return replace(identity, recovery="exact")
    return replace(identity, recovery="exact", snapshots=True, snapshot_every=0)


def ignored_options(identity: Identity, environment: Mapping[str, str]) -> str:
    """A sentence about the given options that have no effect on this rank's API. Empty if there are none."""
    options = _OF_TRAINER if identity.own_loop else _OF_PROTECT
    given = [flag for name, flag in options.items() if environment.get(name, "") not in _ASKS_NOTHING]
    owner = "holdfast.Trainer" if identity.own_loop else "protect()"
    return f"ignoring {' and '.join(given)}, which only {owner} implements" if given else ""
