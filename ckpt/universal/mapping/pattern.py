"""Name patterns with placeholders, such as "model.layers.{i}.mlp.{gate,up}_proj.weight" and "*.norm.weight".

    {i}      one or more characters other than a dot; every occurrence of {i} matches the same text
    {a,b}    alternatives: the pattern expands to several patterns, in this order
    *        any text, including dots; the n-th * of one side corresponds to the n-th of the other

Invariant: calling substitute() with the bindings of a match returns the matched name.
"""

import itertools
import math
import re
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Final

from ..errors import MappingError

ALTERNATIVES_MAX: Final = 256
STARS_MAX: Final = 3
PLACEHOLDERS_MAX: Final = 16
TOUCHING_MAX: Final = 3
"""The limit on placeholders that directly follow another. Each one multiplies the ways to match a name."""
LENGTH_MAX: Final = 4096
_PART: Final = re.compile(r"\{([^{}]*)\}|(\*)")
_NAME: Final = re.compile(r"[A-Za-z_]\w*\Z")

Bindings = Mapping[str, str]


@dataclass(frozen=True)
class Pattern:
    """One pattern without alternatives."""

    text: str

    @cached_property
    def parts(self) -> tuple[tuple[str, bool], ...]:
        """(literal, False) and (placeholder, True), in order; stars are "*0", "*1", .."""
        found: list[tuple[str, bool]] = []
        at = stars = 0
        for match in _PART.finditer(self.text):
            found.append((self.text[at : match.start()], False))
            at = match.end()
            if match.group(2):
                found.append((f"*{stars}", True))
                stars += 1
            elif _NAME.match(match.group(1)):
                found.append((match.group(1), True))
            else:
                raise MappingError("invalid placeholder", pattern=self.text, at=match.group(0))
        found.append((self.text[at:], False))
        if stars > STARS_MAX:
            raise MappingError("the pattern has too many stars", pattern=self.text)
        between = [text for text, is_placeholder in found[1:-1] if not is_placeholder]
        if len(between) >= PLACEHOLDERS_MAX or between.count("") > TOUCHING_MAX:
            limit = f"{PLACEHOLDERS_MAX}, of which {TOUCHING_MAX} may directly follow another"
            raise MappingError("the pattern has too many placeholders", pattern=self.text, limit=limit)
        if any(set("{}") & set(text) for text, is_placeholder in found if not is_placeholder):
            raise MappingError("a brace is not closed", pattern=self.text)
        return tuple(found)

    @property
    def placeholders(self) -> set[str]:
        return {text for text, is_placeholder in self.parts if is_placeholder}

    @cached_property
    def _compiled(self) -> tuple[re.Pattern[str], dict[str, str]]:
        """The regular expression, and the group name of each placeholder."""
        groups: dict[str, str] = {}
        out = []
        for text, is_placeholder in self.parts:
            if not is_placeholder:
                out.append(re.escape(text))
            elif text in groups:
                out.append(f"(?P={groups[text]})")
            else:
                groups[text] = f"p{len(groups)}"
                out.append(f"(?P<{groups[text]}>{'.*' if text.startswith('*') else '[^.]+'})")
        return re.compile("".join(out), re.DOTALL), groups

    def match(self, name: str) -> dict[str, str] | None:
        """Return the text of each placeholder, or None if the name does not match."""
        regex, groups = self._compiled
        found = regex.fullmatch(name)
        return None if found is None else {text: found[group] for text, group in groups.items()}

    def substitute(self, bindings: Bindings) -> str:
        """Return the name with its placeholders filled in."""
        return "".join(bindings[text] if is_placeholder else text for text, is_placeholder in self.parts)


def expand(texts: str | list[str]) -> tuple[Pattern, ...]:
    """Expand the alternatives in one or more texts into a tuple of patterns."""
    found: list[Pattern] = []
    for text in texts if isinstance(texts, list) else [texts]:
        if not isinstance(text, str) or not 0 < len(text) <= LENGTH_MAX:
            raise MappingError("invalid name pattern", pattern=repr(text)[:60])
        choices: list[list[str]] = []
        at = 0
        for match in re.finditer(r"\{([^{}]*,[^{}]*)\}", text):
            choices += [[text[at : match.start()]], match.group(1).split(",")]
            at = match.end()
        choices.append([text[at:]])
        if math.prod(map(len, choices)) + len(found) > ALTERNATIVES_MAX:
            raise MappingError("the pattern has too many alternatives", pattern=text)
        found += [Pattern("".join(chosen)) for chosen in itertools.product(*choices)]
    return tuple(found)
