"""Decides whether a launch changes its data on purpose, and where each source then begins.

Invariant: a recovery never changes the data, and neither does a launch whose sources and mixture are the checkpoint's.
`--resume-map data=none` counts only if the launch that wrote the checkpoint did not have it, so that a scheduler can
repeat the command, or if the launch starts from the path in --resume.
"""

import os
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.ckpt.resume import DATA, parse_resume_map
from holdfast.proto import env
from holdfast.proto.errors import ConfigError

from ..repeat import launch
from .sources import Source, Sources

START_OVER: Final = f"pass --resume-map {DATA}=none to start all data over"


@dataclass(frozen=True, slots=True)
class DataChange:
    """A planned change."""

    phrases: tuple[str, ...]
    remaining: frozenset[str] = frozenset()
    """The sources that continue at their positions. All others start at their beginnings."""


_STARTS_OVER: Final = DataChange((f"all data starts over, as --resume-map {DATA}=none asks",))


def cannot_continue(why: str) -> ConfigError:
    """The refusal of a change after which a source would lose its position."""
    return ConfigError(f"the sources of the changed data cannot continue, because {why}. Undo that, or {START_OVER}")


def planned_change(stored: str | None, ours: Sources, *, is_foreign: bool = False) -> DataChange | None:
    """The change since the state that was loaded last, whose position has the sources `stored`. Raises ConfigError."""
    if not (is_foreign or launch.is_new()):
        return None
    request = parse_resume_map(os.environ.get(env.RESUME_MAP, "")).get(DATA, "")
    before = "" if is_foreign else parse_resume_map(launch.restored_resume_map()).get(DATA, "")
    saved = Sources.decoded(stored) if stored else None
    is_repeated = bool(request) and request == before and not os.environ.get(env.RESUME_NAMED)
    return decide(saved, ours, request, is_repeated=is_repeated)


def decide(saved: Sources | None, ours: Sources, request: str, *, is_repeated: bool) -> DataChange | None:
    """Return the change, or None if the saved position applies as it is.

    Args:
        saved: The checkpoint's sources; None if it has not recorded them.
        ours: The script's.
        request: The value of `data` in --resume-map, or "".
        is_repeated: Whether the launch that wrote the checkpoint had the same request.

    Raises:
        ConfigError: The data differs, and nothing shows which sources remain.
    """
    if request == "none" and not is_repeated:
        return _STARTS_OVER
    if saved is not None and request not in ("", "saved") and not is_repeated:
        raise ConfigError(f"--resume-map takes {DATA}=none or {DATA}=saved, got {DATA}={request}")
    if saved is None or _essence(saved) == _essence(ours):
        return None
    before = {part.id: part for part in saved.parts}
    remaining = frozenset(part.id for part in ours.parts if part.id in before)
    doubt = _doubt(saved, ours, remaining)
    holder = _holder(before, ours)
    if not doubt and (not holder or request == "saved"):
        phrases = [_phrase(part, before.get(part.id), is_mixed=len(ours.parts) > 1) for part in ours.parts]
        phrases += [f"{part.name} is no longer read" for part in saved.parts if part.id not in remaining]
        phrases += [f"the rows that {holder} held are skipped, as --resume-map {DATA}=saved asks"] if holder else []
        return DataChange(tuple(phrases), remaining)
    if request in ("none", "saved"):
        return _STARTS_OVER if request == "none" else None
    if not doubt:
        raise ConfigError(
            f"the data differs from the checkpoint's, and the rows that {holder} has read ahead would be skipped: "
            f"{START_OVER}, or {DATA}=saved to continue each source without those rows. Stages before the mixture "
            "lose none"
        )
    keep = f", or {DATA}=saved to keep the position" if _has_same_form(saved, ours) else ""
    raise ConfigError(f"the data differs from the checkpoint's, and {doubt}: {START_OVER}{keep}")


def _holder(before: Mapping[str, Source], ours: Sources) -> str:
    """A stage of the earlier stream that does not continue, and may hold rows of a source that does; or ""."""
    for part in (part for part in ours.parts if part.id in before):
        if stage := before[part.id].after_mixture:
            return f"{stage} after the mixture"
        if not part.blocks.startswith(before[part.id].blocks):
            return f"a batched map() of {part.name}"
    return ""


def _essence(sources: Sources) -> object:
    """A table's first row may differ in each launch, for example by a random id, so only its length counts."""
    return sources.length or ([(part.id, part.share) for part in sources.parts], sources.mixing)


def _has_same_form(saved: Sources, ours: Sources) -> bool:
    """Whether both are read by index, or are one generator, whose arguments may only make it longer."""
    if saved.length or ours.length:
        return bool(saved.length and ours.length)
    generators = [[part.name.rpartition(" #")[0] for part in sources.parts] for sources in (saved, ours)]
    return len(ours.parts) == 1 and generators[0] == generators[1] != [""]


def _doubt(saved: Sources, ours: Sources, remaining: frozenset[str]) -> str:
    if saved.length and ours.length and (remaining or not (saved.parts and ours.parts)):
        return f"nothing shows whether its {ours.length:,} samples continue the earlier {saved.length:,}"
    if not (saved.parts and ours.parts):
        return "one of the two declares no identity"
    if not (remaining or ours.length) and _has_same_form(saved, ours):
        return f"nothing shows whether {ours.parts[0].name} continues {saved.parts[0].name}"
    for sources in (saved, ours):
        uses = Counter(part.id for part in sources.parts)
        for part in sources.parts:
            if part.id in remaining and (uses[part.id] > 1 or not part.is_certain):
                return f"{part.name} has no identity, for which a source needs its own files or plain gen_kwargs"
    return ""


def _phrase(part: Source, before: Source | None, *, is_mixed: bool) -> str:
    if before is None:
        return f"{part.name} starts at its beginning" + (f" with a share of {part.share:.3g}" if is_mixed else "")
    if before.share == part.share:
        return f"{part.name} continues"
    return f"{part.name} continues with a share of {part.share:.3g} in place of {before.share:.3g}"
