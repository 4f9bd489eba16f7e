"""Decides which part of a foreign checkpoint each object of the script gets. No I/O.

Invariant: two objects get the same part only if --resume-map says so, and the order of the parts never decides.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from holdfast.ckpt.resume import DATA
from holdfast.proto.errors import ConfigError

NONE: Final = "none"
"""The key for an object that keeps the script's values."""


@dataclass(frozen=True, slots=True)
class Chooser:
    """The user's decisions about the checkpoint `where`."""

    where: str
    given: Mapping[str, str]
    """--resume-map: the checkpoint's key for some of the script's objects."""

    def check_names(self, known: Collection[str]) -> None:
        """Raise ConfigError if the user has named an object that the script does not have."""
        if unknown := sorted(self.given.keys() - {*known, DATA}):
            raise ConfigError(f"--resume-map names {unknown[0]}, but the script's objects are {', '.join(known)}")

    def assign(
        self, fitting: Mapping[str, Sequence[str]], *preferences: Mapping[str, Collection[str]]
    ) -> dict[str, str]:
        """Return the key of each object that has one: as given, of the same name, preferred, or the only one left.

        Args:
            fitting: For each object, the keys whose contents fit it.
            *preferences: For some objects, the keys for which there is further evidence. The strongest comes first.

        Raises:
            ConfigError: A given key does not fit, or the choice is ambiguous.
        """
        chosen = {name: self.given[name] for name in fitting if name in self.given}
        for name, key in chosen.items():
            if key != NONE and key not in fitting[name]:
                raise self.refusal(f"has nothing under {key!r} that fits {name}", {name: fitting[name]})
        namesakes = {name: [key for key in keys if _is_namesake(name, key)] for name, keys in fitting.items()}
        for evidence in (namesakes, *preferences, fitting):
            while found := _undisputed(fitting, evidence, chosen):
                chosen |= found
        if undecided := {name: keys for name, keys in fitting.items() if keys and name not in chosen}:
            raise self.refusal(f"does not show which of its parts belongs to {' and '.join(undecided)}", undecided)
        return {name: key for name, key in chosen.items() if key != NONE}

    def refusal(self, problem: str, candidates: Mapping[str, Sequence[str]]) -> ConfigError:
        """Return the error that lists each object's candidates."""
        choices = "; ".join(f"for {name}: {', '.join([*keys, NONE])}" for name, keys in candidates.items())
        pairs = {**self.given, **dict.fromkeys(candidates, "KEY")}
        option = ",".join(f"{name}={key}" for name, key in pairs.items())
        return ConfigError(
            f"{self.where} {problem}. Pass --resume-map {option} (KEY {choices}; {NONE} keeps the script's values)"
        )


def _is_namesake(name: str, key: str) -> bool:
    return name.lower() in (key.lower(), key.lower().rpartition(".")[2].removesuffix("_dict").removesuffix("_state"))


def _undisputed(
    fitting: Mapping[str, Sequence[str]], evidence: Mapping[str, Collection[str]], chosen: Mapping[str, str]
) -> dict[str, str]:
    """Return the objects that have one free key left, which is not the last one of another object too."""
    free = {
        name: [key for key in fitting[name] if key in keys and key not in chosen.values()]
        for name, keys in evidence.items()
        if name not in chosen
    }
    return {name: keys[0] for name, keys in free.items() if len(keys) == 1 and [*free.values()].count(keys) == 1}
