"""Tells the agent which modules a script has imported, so that the fork server imports them for later processes."""

import os
import sys
from typing import Final

from ...base.compat.own_code import module_value
from ...base.rank.session import Session

FEW_MODULES: Final = 100
"""This many modules are imported in a tenth of a second, so preloading them is not worthwhile."""
ACTS_ON_IMPORT: Final = "holdfast.transformers"
"""Each rank must import this itself, because that makes it watch the loading of weights."""


class ImportReporter:
    """Reports at protect(), and again after the first step, in which frameworks and compilers import more."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._reported = 0

    def report(self) -> None:
        """Report all modules that the script has imported, if there are new ones."""
        preloaded = self._session.identity.preloaded
        modules = imported(preloaded) if len(sys.modules) > preloaded + FEW_MODULES else []
        if len(modules) > self._reported:
            self._reported = len(modules)
            self._session.notify_agent(imports=modules, environment={**os.environ})


def imported(before: int) -> list[str]:
    """The installed modules that the script has imported after the first `before`, in order; empty if there are few.

    The user's own modules are left out, because they may change before the next start.
    """
    paths = {name: module_value(name, "__file__") for name in list(sys.modules)[before:] if name != ACTS_ON_IMPORT}
    found = [name for name, path in paths.items() if type(path) is str and "-packages" in path]
    return found if len(found) > FEW_MODULES else []
