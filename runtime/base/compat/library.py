"""Checks that an installed library has the private names that a feature needs, before the feature starts.

Only a missing name refuses a feature. A version outside the tested range that has every name gets a warning.
A pre-release, such as NGC's torch, may have either side of a change in its release, so callers test for the feature.
"""

import importlib
import inspect
import operator
import re
import sys
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from types import CodeType
from typing import Any, Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.versions import parse_version

Version = tuple[int, ...]
INSTANCE: Final = "self."
_ENTRY: Final = re.compile(r"([\w.]+)((?:[<>]=?[\d.]+)*)")
_BOUND: Final = re.compile(r"(>=|<)([\d.]+)")
_COMPARISONS: Final = {">=": operator.ge, "<": operator.lt}


def minor_version(text: str) -> Version:
    """The first two numbers of a version such as "2.13.0+cpu"."""
    version = parse_version(text)
    return version.major, version.minor


def is_prerelease(text: str) -> bool:
    """Whether a version precedes its minor release, as "2.10.0a0+nv25.11" does."""
    version = parse_version(text)
    return version.is_prerelease and not version.micro


@dataclass(frozen=True, slots=True)
class Use:
    """One row of a library's table: the names that some features need in one module or class."""

    features: tuple[str, ...]
    owner: str
    """A module, or "module:Class"."""
    names: str
    """Separated by spaces. "self.name" is an attribute of instances. "name>=2.10<2.13" is only in those releases."""
    if_imported: str = ""
    """The names are needed only if the script has imported this module."""
    if_used: str = ""
    """The names are needed only if the job trains with an instance of the library's class that has this name."""

    def applies(self, feature: str, classes: Collection[str] | None) -> bool:
        """Whether a job needs this row. See Library.missing()."""
        if feature not in self.features or (self.if_imported and self.if_imported not in sys.modules):
            return False
        return not self.if_used or classes is None or self.if_used in classes

    def names_in(self, version: Version) -> Iterator[str]:
        """The names that this version must have."""
        for name, bounds in _ENTRY.findall(self.names):
            if all(_COMPARISONS[sign](version, minor_version(limit)) for sign, limit in _BOUND.findall(bounds)):
                yield name

    def find_owner(self) -> Any:
        """Import the module or class. None if it does not exist."""
        module, _, path = self.owner.partition(":")
        try:
            found = importlib.import_module(module)
            return operator.attrgetter(path)(found) if path else found
        except ImportError, AttributeError:
            return None


@dataclass(frozen=True, slots=True)
class Library:
    """A library, the oldest and newest minor releases that are tested, and the table of its private names."""

    name: str
    """The name of its top-level package."""
    oldest: str
    newest: str
    uses: tuple[Use, ...]
    later_features: tuple[tuple[str, str], ...] = ()
    """The features that the oldest release cannot offer, each with the first release that can."""

    @property
    def installed(self) -> str:
        """The installed version. Imports the library."""
        return str(importlib.import_module(self.name).__version__)

    def at_least(self, version: str) -> bool:
        """Whether the installed version has every change of this minor release. A pre-release of it may lack some."""
        return self._complete_release() >= minor_version(version)

    def _complete_release(self) -> Version:
        version = minor_version(self.installed)
        return (version[0], version[1] - 1) if is_prerelease(self.installed) else version

    def offers(self, feature: str) -> bool:
        """Whether the installed version is new enough for a feature. It may still lack a name."""
        return minor_version(self.installed) >= minor_version(dict(self.later_features).get(feature, "0.0"))

    def missing(self, feature: str, classes: Collection[str] | None = None) -> str:
        """Describe a name that `feature` needs and the installed version lacks. Empty if there is none.

        `classes` names the library's classes that the job trains with. None stands for all.
        """
        installed = self.installed
        if not self.offers(feature):
            needed = dict(self.later_features)[feature]
            return f"{feature} needs {self.name} {needed} or newer, and {installed} is installed"
        for use in self.uses:
            if not use.applies(feature, classes):
                continue
            certain = set(use.names_in(self._complete_release()))
            names = [name for name in use.names_in(minor_version(installed)) if name in certain]
            owner = use.find_owner() if names else None
            if missing := next((name for name in names if owner is None or not _defines(owner, name)), None):
                path = f"{use.owner.replace(':', '.')}.{missing.removeprefix(INSTANCE)}"
                return (
                    f"{feature} needs {path}, which {self.name} {installed} does not have: install a version of "
                    f"{self.name} from {dict(self.later_features).get(feature, self.oldest)} to {self.newest}"
                )
        return ""

    def require(self, feature: str, classes: Collection[str] | None = None) -> None:
        """Raise ConfigError if a name is missing()."""
        if missing := self.missing(feature, classes):
            raise ConfigError(missing)

    def warning(self) -> str:
        """The warning about the installed version. Empty if that version is tested."""
        return untested(self.name, self.installed, self.oldest, self.newest)


def untested(name: str, installed: str, oldest: str, newest: str) -> str:
    """The warning about a version outside the tested range. Empty for one inside it."""
    if minor_version(oldest) <= minor_version(installed) <= minor_version(newest):
        return ""
    age = "older" if minor_version(installed) < minor_version(oldest) else "newer"
    return (
        f"{name} {installed} is {age} than the versions that Holdfast is tested with, {oldest} to {newest}; "
        "`holdfast check` tests whether your script recovers exactly"
    )


def _defines(owner: Any, name: str) -> bool:
    if not name.startswith(INSTANCE):
        return hasattr(owner, name)
    # No instance exists yet, so look for the attribute in the annotations and in the methods of the class.
    name = name.removeprefix(INSTANCE)
    return any(name in code.co_names for code in methods_of(owner)) or name in getattr(
        owner, "__dataclass_fields__", ()
    )


def methods_of(kind: type) -> Iterator[CodeType]:
    """The code of the methods that a class defines or inherits, without their decorators."""
    for base in kind.__mro__:
        for member in vars(base).values():
            if inspect.isfunction(member) and inspect.isfunction(function := inspect.unwrap(member)):
                yield function.__code__
