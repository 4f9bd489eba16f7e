"""What protect() asks a framework's form of state, and the forms that this process needs."""

import importlib
import sys
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

from torch import nn

from ....base.state.owner import StateOwner
from ..stage import Declaration

PACKAGES: Final = ("deepspeed", "megatron")
"""Each has a folder here, whose form.py defines FORM."""


class StateForm:
    """Each default is the answer for objects that are not the framework's."""

    def check_version(self, objects: Collection[object]) -> None:
        """Raise ConfigError if the installed release lacks something that these objects need."""

    def refusal(self, thing: object) -> str:
        """Why an optimizer cannot be protected, as the rest of a sentence about it."""
        return ""

    def members_of(self, thing: object) -> list[object] | None:
        """The torch optimizers, modules and scalers that have the state of an optimizer."""
        return None

    def adapter_of(self, thing: object) -> object:
        """An adapter that gives `thing` a standard state_dict(), or None."""
        return None

    def declaration_of(self, thing: object) -> Declaration | None:
        """The pipeline stage that `thing` is."""
        return None

    def global_state(self, modules: Sequence[nn.Module]) -> dict[str, object]:
        """The state that these modules keep in the framework's own variables, by name."""
        return {}

    def needs_groups(self, objects: Mapping[str, object]) -> bool:
        """Whether the state can be found only while the process groups are connected."""
        return False

    def state_of(self, objects: Mapping[str, object], **options: Any) -> StateOwner | None:
        """The objects in a subclass of ScriptState, if they need one. See that class for the options and errors."""
        return None


def state_forms() -> list[StateForm]:
    """The forms of the frameworks that the script has imported."""
    imported = [package for package in PACKAGES if package in sys.modules]
    return [importlib.import_module(f".{package}.form", __package__).FORM for package in imported]
