"""Tells the modules of the user's program from those of Python, Holdfast and installed packages."""

import functools
import sys
import sysconfig
from pathlib import Path
from types import ModuleType
from typing import Any, Final

_LOGGING: Final = "torchtitan.observability."
"""torchtitan is the program itself, but this part only logs. It counts the steps of each process on purpose."""
_STANDARD_LIBRARY: Final = sysconfig.get_path("stdlib")
"""Read now, because is_installed() runs within imports, and the first call of sysconfig imports a module itself."""
_NAMESPACE: Final = vars(ModuleType)["__dict__"]


def is_own(name: object) -> bool:
    """Whether a module is part of the user's program, and not of Python, Holdfast or an installed package."""
    return type(name) is str and not name.startswith(_LOGGING) and _is_own_module(name)


def is_installed(path: str) -> bool:
    """Whether a file or folder belongs to Python or to a package in its usual place."""
    return "-packages" in path or path.startswith(_STANDARD_LIBRARY)


@functools.cache
def _is_own_module(name: str) -> bool:
    package = name.partition(".")[0]
    if package == "holdfast":
        return False
    if package in ("__main__", (vars(sys.modules["__main__"]).get("__package__") or "").partition(".")[0]):
        return True
    path = module_value(name, "__file__")
    return isinstance(path, str) and not is_installed(path) and not _has_installers_record(package)


@functools.cache
def _has_installers_record(package: str) -> bool:
    """`pip install --target` and build systems install packages outside site-packages."""
    folders = module_value(package, "__path__")
    return type(folders) is list and any(any(Path(folder).parent.glob(f"{package}-*.dist-info")) for folder in folders)


def module_variables(name: str) -> dict[str, Any]:
    """The namespace of an imported module, or an empty one. Even vars() would make a lazy module import itself."""
    module = sys.modules.get(name)
    return _NAMESPACE.__get__(module) or {} if issubclass(type(module), ModuleType) else {}


def module_value(name: str, attribute: str) -> object:
    """An entry of module_variables(), or None."""
    return module_variables(name).get(attribute)
