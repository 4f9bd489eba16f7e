"""Finds the file of a script or module without importing it."""

import os
import sys
from importlib.machinery import PathFinder
from pathlib import Path


def source_of(name: str, *, is_module: bool) -> Path | None:
    """The file that `python name` or `python -m name` runs."""
    if not is_module:
        return Path(name)
    folders = [*([] if sys.flags.safe_path else [os.getcwd()]), *sys.path]
    origin: str | None = None
    for part in name.split("."):
        spec = PathFinder.find_spec(part, folders)
        if spec is None:
            return None
        origin = spec.origin
        folders = list(spec.submodule_search_locations or ())
    if folders:
        return Path(folders[0], "__main__.py")
    return Path(origin) if origin else None
