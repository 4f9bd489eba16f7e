"""The program that imports frameworks, and lists the private names that they lack: names.py OUT LIBRARY ..."""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path

from holdfast.runtime.base.compat.features import FRAMEWORK_LOOP, FRAMEWORK_TRAINER
from holdfast.runtime.base.compat.library import Library

from .machine import FRAMEWORKS


def missing_names(library: Library) -> Iterator[str]:
    """Why training with this library would be refused. One that cannot be imported is not used by any job."""
    try:
        for module in (library.name, *(use.if_imported for use in library.uses if use.if_imported)):
            importlib.import_module(module)
    except Exception as error:  # An import may raise anything.
        print(f"cannot import {library.name}: {error!r}", file=sys.stderr)
        return
    if missing := library.missing(FRAMEWORK_TRAINER) or library.missing(FRAMEWORK_LOOP):
        yield missing


if __name__ == "__main__":
    chosen = [library for library in FRAMEWORKS if library.name in sys.argv[2:]]
    Path(sys.argv[1]).write_text("\n".join(line for library in chosen for line in missing_names(library)))
