"""Sorts a program's options into those that define an experiment, and those that a requeue may change. No I/O.

Invariant: an option that is in doubt is left out, because the optimizer and the data are compared as well.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import PurePath
from typing import Any, Final

Value = float | int | str
POSITIONAL: Final = "argument "
OPTIONS_MAX: Final = 64
_NESTING_MAX: Final = 4
_LENGTH: Final = "step|epoch|iter|iteration|until|update|round|patience|stop|folds|seeds|lrs|rates|trials|stages|phases"
_OUTPUT: Final = "o|out|outdir|output|dest|save|export|result|metric|report|log|logdir|logging|logger|verbose|debug"
_TRACKING: Final = "wandb|mlflow|hub|project|entity|group|tag|note|comment|label$|suffix|prefix|version|exp|experiment"
_LAUNCH: Final = (
    "job|jobid|slurm|run|pid|uuid|attempt|retry|restart|requeue|launch|resume|ckpt|checkpoint|load|from|mode"
)
_CLOCK: Final = "date|day|today|now|time|timestamp|stamp|start|started|deadline|timeout|hour|minute|second|sleep|delay"
_MACHINE: Final = (
    "host|hostname|node|pod|addr|address|port|url|rank|world|gpu|device|worker|thread|proc|cache|tmp|scratch"
)
_ASIDE: Final = "eval|val|test|predict|prompt|do|every|interval|freq|config|cfg|key|token|secret|password"
_RERUN: Final = "continue|restore|overwrite|force|quiet|offline|progress|plot|generate|zero|replicas|parallel|compile"
_OF_TRAINING: Final = re.compile(r"\b(warmup|accum\w*|decay|lr|tokens|loss mode)\b")
"""These outweigh the other words of a name, as in warmup_steps."""
_INCIDENTAL: Final = re.compile(
    rf"\b({_LENGTH}|{_OUTPUT}|{_TRACKING}|{_LAUNCH}|{_CLOCK}|{_MACHINE}|{_ASIDE}|{_RERUN})s?\b"
)
_PLACE: Final = re.compile(r"(\bid|name|dir|directory|folder|path|file|root)$")
_INPUT: Final = re.compile(r"\b(data|dataset|corpus|train file|model name|model id|pretrained)\b")
_VOLATILE: Final = re.compile(
    r"\d{4}|\d\d?[-:_/]\d\d|(?=[a-f]*\d)[0-9a-f]{6}|^tmp|job|^run|checkpoint|ckpt|last|latest", re.IGNORECASE
)
_USUAL_SEEDS: Final = (*range(51), 100, 123, 1234, 1337, 3407, 12345)


def parsed(arguments: Sequence[str]) -> dict[str, str]:
    """The values of a command line by option. It reads --name VALUE, --name=VALUE, NAME=VALUE and bare values."""
    found = {}
    option = ""
    count = 0
    for word in arguments:
        if re.match(r"[-+]*[A-Za-z][\w.-]*=", word) and (word.startswith("-") or not option):
            name, _, value = word.partition("=")
            found[name] = value
            option = ""
        elif re.match(r"--?[A-Za-z]", word):
            option = word
            found[option] = ""
        elif option:
            found[option] = word
            option = ""
        else:
            count += 1
            found[f"{POSITIONAL}{count}"] = word
    return found


def flattened(settings: Any, prefix: str = "", nesting: int = _NESTING_MAX) -> dict[str, Any]:
    """The leaves of nested dictionaries, by dotted name."""
    found: dict[str, Any] = {}
    for name, value in dict.items(settings) if isinstance(settings, dict) and nesting else ():
        if isinstance(value, dict):
            found |= flattened(value, f"{prefix}{name}.", nesting - 1)
        else:
            found[f"{prefix}{name}"] = value
    return found


def words_of(name: str) -> str:
    """A name in lower case, with spaces between its words."""
    return " ".join(re.findall(r"[A-Z]?[a-z]+|[A-Z]+", name)).lower()


def is_incidental(name: str) -> bool:
    """Whether the name speaks of a limit, an output, a tracker, the launch, the clock or the machine."""
    words = words_of(name)
    return bool(_INCIDENTAL.search(words)) and not _OF_TRAINING.search(words)


def names_input(name: str) -> bool:
    """Whether the name speaks of the data or the initial model."""
    return bool(_INPUT.search(words_of(name)))


def defining(options: Mapping[str, Any], job_ids: Collection[str] = ()) -> dict[str, Value]:
    """The options that a requeue leaves as they are, with their stable() values."""
    found: dict[str, Value] = {}
    for name, given in options.items():
        if is_incidental(name) or (_PLACE.search(words_of(name)) and not names_input(name)):
            continue
        if (value := stable(given, job_ids)) is not None and len(found) < OPTIONS_MAX:
            found[name] = value
    return found


def stable(value: Any, job_ids: Collection[str] = ()) -> Value | None:
    """A number, or the digest of a text without its folder. None if it may hold a date, a job id or a random name."""
    if isinstance(value, bool):
        return str(value)
    if not isinstance(value, (int, float, str, PurePath)):
        return None
    text = PurePath(str(value)).name
    with contextlib.suppress(ValueError):
        number = int(text)
        is_chosen = abs(number) < 1000 or number.bit_count() == 1 or (number % 500 == 0 and number <= 10**6)
        return number if is_chosen and text not in job_ids and not re.match(r"0\d", text) else None
    with contextlib.suppress(ValueError):
        return float(text) if math.fabs(float(text)) < 1000 else None
    if _VOLATILE.search(text) or any(digits in job_ids for digits in re.findall(r"\d+", text)):
        return None
    return digest(text.encode(errors="replace"))


def digest(content: bytes) -> str:
    """What a checkpoint stores in place of a text or a file, which may be confidential."""
    return f"#{hashlib.sha256(content).hexdigest()[:8]}"


def are_chosen_seeds(first: int, second: int) -> bool:
    """Whether a person has probably chosen both seeds, and not a clock, a scheduler or a generator."""
    if first in _USUAL_SEEDS and second in _USUAL_SEEDS:
        return True
    return max(first, second) < 1000 or any(0 <= first - seed < 16 and 0 <= second - seed < 16 for seed in _USUAL_SEEDS)
