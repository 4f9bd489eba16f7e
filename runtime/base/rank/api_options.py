"""The options of `holdfast run` that only one of Trainer and protect() implements. No I/O.

The launcher cannot know a script's API. Invariant: such an option leaves the other API as protected as without it.
"""

from dataclasses import replace
from typing import Final

from holdfast.proto.rank_options import RankOptions

from .config import Identity

REBUILDING: Final = ("auto", "neighbours")
"""The recovery modes that a protected script implements for its declared stages."""


def as_implemented(identity: Identity) -> Identity:
    """Give a protected script the snapshots back that an inexact mode has turned off or thinned out."""
    if not identity.own_loop:
        return identity
    if identity.recovery in ("exact", "auto"):
        return replace(identity, recovery="exact")
    return replace(identity, recovery="exact", snapshots=True, snapshot_every=0)


def ignored_options(identity: Identity, options: RankOptions) -> str:
    """A sentence about the given options that have no effect on this rank's API. Empty if there are none."""
    of_trainer = {
        "--recovery": options.recovery not in ("exact", *REBUILDING),
        "--zero": options.zero not in ("", "0"),
        "--transport": options.transport != "auto",
    }
    of_protect = {"--warm-standbys": options.warm_standbys, "--keep-global-batch": options.keep_global_batch}
    given = [flag for flag, is_given in (of_trainer if identity.own_loop else of_protect).items() if is_given]
    owner = "holdfast.Trainer" if identity.own_loop else "protect()"
    return f"ignoring {' and '.join(given)}, which only {owner} implements" if given else ""
