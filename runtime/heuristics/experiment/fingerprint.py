"""What a training was started with, and how two such records differ. No I/O.

Invariants: the value of an argument is stored only as a digest, because it may be a secret, and no digest covers a
password. A setting that only one record has is no difference.
"""

import hashlib
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Final

from holdfast.proto.redaction import MASK, without_passwords

Value = float | int | str
POSITIONAL: Final = "the positional arguments"
_OPTION: Final = re.compile(r"--[A-Za-z][\w.-]*|-[A-Za-z]{1,3}")
_ASSIGNMENT: Final = re.compile(r"([-+]*[A-Za-z][\w.-]*)=([^=].*)", re.DOTALL)
_UNKNOWN: Final = "#"
_OLD_WORDS: Final = 256
_OLD_CHARACTERS: Final = 200
"""Release 0.7.0 has stored the command line as text, cut to these lengths."""
_NAMED_MAX: Final = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class Fingerprint:
    """One rank's view of a training, as the script has set it up. It is stored as JSON."""

    ranks: int = 0
    part: str = ""
    """Which rank this is, and which layers it has."""
    arguments: Mapping[str, str] | None = None
    """The digest of each option's values."""
    files: Mapping[str, str] = field(default_factory=dict)
    """The digest of the configuration files that each option names."""
    loops: Mapping[str, Value] = field(default_factory=dict)
    """The variables of the `for` loops around the training."""
    calls: Sequence[str] = ()
    """The function and the line of each call that has led to it, outermost first."""
    optimizer: Mapping[str, Sequence[float]] = field(default_factory=dict)
    """The values that each setting has in the parameter groups."""
    settings: Mapping[str, Value] = field(default_factory=dict)
    """Those of the scheduler, the loader and the trainer."""

    @staticmethod
    def of(stored: Mapping[str, Any]) -> Fingerprint:
        """Read a stored one. That of a release before 0.7.0 is empty, and differs from none."""
        if "options" in stored:  # Release 0.7.0 has encoded the other fields differently.
            arguments = _old_arguments(stored["arguments"])
            stored = {name: stored[name] for name in ("ranks", "part", "optimizer")} | {"arguments": arguments}
        return Fingerprint(**{part.name: stored[part.name] for part in fields(Fingerprint) if part.name in stored})


def _old_arguments(words: Sequence[str] | None) -> dict[str, str] | None:
    if words is None or len(words) >= _OLD_WORDS:
        return None
    words = [word if len(word) < _OLD_CHARACTERS else word + MASK for word in words]
    return argument_digests(words) | {name: _UNKNOWN for name, texts in parsed(words).items() if MASK in "".join(texts)}


def parsed(words: Sequence[str]) -> dict[str, list[str]]:
    """The values of a command line by option. It reads --name VALUE..., --name=VALUE, NAME=VALUE and bare values."""
    found: dict[str, list[str]] = {}
    option = POSITIONAL
    for word in words:
        # After `--mix a=1`, `b=2` is another value. After `--config a.yaml`, it is a setting of its own.
        is_value = option != POSITIONAL and all(map(_ASSIGNMENT.fullmatch, found[option])) and not word.startswith("-")
        if _OPTION.fullmatch(word):
            option = word
            found.setdefault(option, [])
        elif not is_value and (assigned := _ASSIGNMENT.fullmatch(word)):
            option = POSITIONAL
            found.setdefault(assigned[1], []).append(assigned[2])
        else:
            found.setdefault(option, []).append(word)
    return found


def argument_digests(words: Sequence[str]) -> dict[str, str]:
    """The `arguments` of a Fingerprint."""
    public = {name: [without_passwords(value, name) for value in values] for name, values in parsed(words).items()}
    return {name: digest(ascii([name, *values]).encode()) for name, values in public.items()}


def digest(content: bytes) -> str:
    """What a checkpoint stores in place of a text or a file, which may be confidential."""
    return f"#{hashlib.sha256(content).hexdigest()[:8]}"


def other_inputs(saved: Fingerprint, ours: Fingerprint) -> list[str]:
    """The options and configuration files that differ."""
    names = []
    if (before := saved.arguments) is not None and (now := ours.arguments) is not None:
        names = [name for name in now if before.get(name) not in (now[name], _UNKNOWN)]
        names += [name for name in before if name not in now]
    return names + [f"the file in {name}" for name in _unequal(saved.files, ours.files) if name not in names]


def other_loops(saved: Fingerprint, ours: Fingerprint) -> list[str]:
    """The loop variables that differ."""
    return _other_values(saved.loops, ours.loops)


def differences(saved: Fingerprint, ours: Fingerprint) -> list[str]:
    """All that differs. Settings are those of one rank, so they are compared only within one layout."""
    found = []
    if (saved.ranks, saved.part) == (ours.ranks, ours.part):
        for name in _unequal(saved.optimizer, ours.optimizer):
            texts = ["/".join(map(str, record.optimizer[name])) for record in (saved, ours)]
            found.append(f"the optimizer's {name} ({' to '.join(texts)})")
        found += _other_values(saved.settings, ours.settings)
    return found + other_inputs(saved, ours) + other_loops(saved, ours)


def listed(phrases: Sequence[str]) -> str:
    """The first few differences, for a message."""
    more = len(phrases) - _NAMED_MAX
    return ", ".join(phrases[:_NAMED_MAX]) + (f" and {more} more" if more > 0 else "")


def _unequal(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    return [name for name in now if name in before and before[name] != now[name]]


def _other_values(before: Mapping[str, Value], now: Mapping[str, Value]) -> list[str]:
    found = []
    for name in _unequal(before, now):
        is_digest = isinstance(before[name], str) or isinstance(now[name], str)
        found.append(name if is_digest else f"{name} ({before[name]} to {now[name]})")
    return found
