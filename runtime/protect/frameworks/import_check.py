"""Refuses a framework that cannot be protected when the script imports it, before any model is loaded."""

import functools
import importlib.metadata
import os
from collections.abc import Collection
from types import ModuleType
from typing import Final

from holdfast.proto.rank_options import options_in

from ...base.compat.features import FRAMEWORK_TRAINER
from ...base.compat.framework_tables import ACCELERATE
from ...base.compat.import_hooks import after_import
from ...base.compat.library import minor_version
from ...base.requirements import warn_at_start
from ..refusal import refuse
from .lightning.table import LIGHTNING, LIGHTNING_PACKAGES
from .torchtitan.table import TORCHTITAN
from .transformers.table import TRANSFORMERS

_LIBRARIES: Final = {
    "transformers.trainer": (TRANSFORMERS, ACCELERATE),
    "lightning": (LIGHTNING,),
    "pytorch_lightning": (LIGHTNING_PACKAGES["pytorch_lightning"],),
    "torchtitan.trainer": (TORCHTITAN,),
}
"""By the module after whose import their names exist."""


def check_imports(modules: Collection[str] = tuple(_LIBRARIES)) -> None:
    """The script will train with one of these modules. Check each, now or when the script imports it."""
    checked = set(modules) - {"torchtitan.trainer"}  # Its older releases run without protection.
    after_import(dict.fromkeys(checked, functools.partial(_check, modules)))


def _check(candidates: Collection[str], module: ModuleType) -> None:
    for library in _LIBRARIES[module.__name__]:
        if not library.warning() or not (missing := library.missing(FRAMEWORK_TRAINER)):
            continue
        # A script may import one framework for a helper, and train with another, or in an experiment with none.
        if not options_in(os.environ).experiment and not any(
            _is_usable(name) for name in candidates if name != module.__name__
        ):
            refuse(missing)
        warn_at_start(f"this job will be refused if it trains with {module.__name__}, because {missing}")


def _is_usable(module: str) -> bool:
    try:
        return all(
            minor_version(importlib.metadata.version(library.name)) >= minor_version(library.oldest)
            for library in _LIBRARIES[module]
        )
    except importlib.metadata.PackageNotFoundError:
        return False
