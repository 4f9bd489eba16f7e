"""What identifies a training, and which differences show that a checkpoint belongs to another one. No I/O.

Invariant: nothing counts as a difference that the same command can produce by itself, such as an unseeded split, a
date, or a rate that is scaled by the number of ranks. Neither does a fact that only one fingerprint has.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Final

from .options import POSITIONAL, Value, are_chosen_seeds, parsed, words_of

_CHANCE_SIGMAS: Final = 8
"""The sizes of two random splits differ by less than this many square roots of their size."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Fingerprint:
    """One rank's view of a training, as the script has set it up. It is stored as JSON."""

    ranks: int = 0
    part: str = ""
    """Which rank this is, and which layers it has."""
    arguments: Sequence[str] | None = None
    """The script's, redacted."""
    position: Mapping[str, Value] = field(default_factory=dict)
    """The variables of the `for` loops around the training."""
    optimizer: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """The values that each setting has in the parameter groups."""
    settings: Mapping[str, Value] = field(default_factory=dict)
    """Those of the scheduler, the model and the trainer."""
    options: Mapping[str, Value] = field(default_factory=dict)
    """From the arguments and the configuration files. All trainings of a script share them, and the files."""
    parsed: Mapping[str, Value] = field(default_factory=dict)
    """argparse's values. The script may have changed them, so they show only that an argument repeats its default."""
    files: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """Digests of the name and the content of each file that was there before the job. A data file has no name."""
    seed: int | None = None
    samples: int = 0
    data: str = ""
    limits: Sequence[int] = ()
    """Where the training's loops end, in steps or epochs: the first few, and the current one."""

    @staticmethod
    def of(stored: Mapping[str, Any]) -> Fingerprint:
        """Read a stored one. That of an earlier release is empty, and differs from none."""
        return Fingerprint(**{part.name: stored[part.name] for part in fields(Fingerprint) if part.name in stored})


def other_position(saved: Fingerprint, ours: Fingerprint) -> list[str]:
    """The loop variables that show another pass of a loop over trainings. A rate or a limit may change."""
    names = []
    for name in _unequal(saved.position, ours.position):
        is_limit = saved.position[name] in saved.limits and ours.position[name] in ours.limits
        if not is_limit and not isinstance(ours.position[name], float):
            names.append(name)
    return _phrases(names, saved.position, ours.position)


def differences(saved: Fingerprint, ours: Fingerprint, *, with_options: bool = True) -> list[str]:
    """What shows that `ours` would not have produced the state of `saved`. Empty if nothing does."""
    found = _other_optimizer(saved, ours)
    found += _phrases(_unequal(saved.position, ours.position), saved.position, ours.position)
    found += _other_values(saved, ours, saved.settings, ours.settings)
    found += _other_seed(saved, ours)
    found += ["the data"] if _has_other_data(saved, ours) else []
    return found + (_other_options(saved, ours) + _other_files(saved, ours) if with_options else [])


def shortened(saved: Fingerprint, ours: Fingerprint, step: int) -> list[str]:
    """Says so if `ours` ends well before the finished `saved`. A limit may follow from the size of a random split."""
    if not (saved.limits and ours.limits) or saved.ranks != ours.ranks:
        return []
    before = saved.limits[-1]
    now = ours.limits[-1]
    is_shorter = 0 < now <= 0.8 * before and before <= step and saved.samples == ours.samples
    return [f"the length ({before} to {now})"] if is_shorter else []


def changes(saved: Fingerprint, ours: Fingerprint) -> list[str]:
    """What a resume lists, whether or not it matters. recovery/settings.py lists the optimizer and the scheduler."""
    found = []
    given = parsed(ours.arguments or ())
    if saved.arguments is not None and ours.arguments is not None:
        before = parsed(saved.arguments)
        names = [name for name in before | given if before.get(name) != given.get(name) and "local" not in name]
        found += _phrases(names, before, given)
    in_files = [name for name in _unequal(saved.options, ours.options) if name not in given]
    found += _phrases(in_files, saved.options, ours.options) + _other_files(saved, ours)
    return found + (["the data"] if _has_other_digest(saved, ours) or _has_other_data(saved, ours) else [])


def _unequal(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    return [name for name in now if name in before and before[name] != now[name]]


def _phrases(names: Sequence[str], before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    found = []
    for name in names:
        texts = [str(values.get(name, "unset")) or "set" for values in (before, now)]
        found.append(name if any(text.startswith("#") for text in texts) else f"{name} ({' to '.join(texts)})")
    return found


def _is_same_layout(saved: Fingerprint, ours: Fingerprint) -> bool:
    return (saved.ranks, saved.part) == (ours.ranks, ours.part)


def _follows_ranks(before: float, now: float, saved: Fingerprint, ours: Fingerprint) -> bool:
    ratio = ours.ranks / saved.ranks
    return any(math.isclose(before * ratio**power, now, rel_tol=1e-4) for power in (0, 0.5, 1, -0.5, -1))


def _other_optimizer(saved: Fingerprint, ours: Fingerprint) -> list[str]:
    found = []
    for name in _unequal(saved.optimizer, ours.optimizer):
        before = saved.optimizer[name]
        now = ours.optimizer[name]
        is_explained = name != "lr" or any(_follows_ranks(old, new, saved, ours) for old in before for new in now)
        if _is_same_layout(saved, ours) or not is_explained:
            found.append(f"the optimizer's {name} ({'/'.join(map(str, before))} to {'/'.join(map(str, now))})")
    return found


def _other_values(
    saved: Fingerprint, ours: Fingerprint, before: Mapping[str, Any], now: Mapping[str, Any]
) -> list[str]:
    """With another number of ranks, scripts derive other batch sizes, step counts and rates."""

    def counts(old: Value, new: Value) -> bool:
        if isinstance(old, str) or isinstance(new, str):
            return True
        if isinstance(old, int) and isinstance(new, int):
            return _is_same_layout(saved, ours)
        return not _follows_ranks(old, new, saved, ours)

    return _phrases([name for name in _unequal(before, now) if counts(before[name], now[name])], before, now)


def _other_options(saved: Fingerprint, ours: Fingerprint) -> list[str]:
    """A bare word or integer may be an output or a job id."""
    now = {
        name: value
        for name, value in ours.options.items()
        if isinstance(value, float) or not name.startswith(POSITIONAL)
    }
    found = _other_values(saved, ours, saved.options, now)
    if saved.arguments is None or ours.arguments is None or saved.ranks != ours.ranks:
        return found
    one_sided = sorted(parsed(saved.arguments).keys() ^ parsed(ours.arguments).keys())
    both = {**saved.options, **ours.options}
    added = [name for name in one_sided if name in both and not name.startswith(POSITIONAL)]
    unchanged = {words_of(name) for name, _ in saved.parsed.items() & ours.parsed.items()}
    unchanged -= set(map(words_of, _unequal(saved.parsed, ours.parsed)))
    added = [name for name in added if words_of(name) not in unchanged]
    return found + _phrases(added, saved.options, ours.options)


def _other_seed(saved: Fingerprint, ours: Fingerprint) -> list[str]:
    if saved.seed is None or ours.seed is None or saved.seed == ours.seed or not _is_same_layout(saved, ours):
        return []
    return [f"the seed ({saved.seed} to {ours.seed})"] if are_chosen_seeds(saved.seed, ours.seed) else []


def _other_files(saved: Fingerprint, ours: Fingerprint) -> list[str]:
    """A file that keeps its name may be an output, unless it is known to be data."""
    found = []
    for source in _unequal(saved.files, ours.files):
        old_name, old_content = saved.files[source]
        name, content = ours.files[source]
        if content != old_content and (not name or name != old_name):
            found.append(f"the content of {source}")
    return found


def _has_other_digest(saved: Fingerprint, ours: Fingerprint) -> bool:
    return bool(saved.data and ours.data) and saved.data != ours.data and _is_same_layout(saved, ours)


def has_other_content(saved: Fingerprint, ours: Fingerprint) -> bool:
    """Whether the samples differ although the script has set the same seed."""
    return ours.seed is not None and saved.seed == ours.seed and _has_other_digest(saved, ours)


def _has_other_data(saved: Fingerprint, ours: Fingerprint) -> bool:
    """A script may draw its data before it sets a seed, so other content counts only together with a cause."""
    smaller, larger = sorted((saved.samples, ours.samples))
    if smaller and larger - smaller > _CHANCE_SIGMAS * math.sqrt(smaller) and _is_same_layout(saved, ours):
        return True
    has_cause = bool(_unequal(saved.options, ours.options) or _unequal(saved.files, ours.files))
    return has_cause and has_other_content(saved, ours)
