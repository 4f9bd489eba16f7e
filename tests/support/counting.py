"""Measures work in executed lines, which unlike time do not depend on the machine or its load."""

import gc
import sys
from collections.abc import Callable
from typing import Any


def counted(work: Callable[..., Any], *arguments: Any) -> tuple[int, Any]:
    """Return the number of lines that `work` executes, and its result."""
    lines, before = 0, sys.gettrace()

    def count(*_: Any) -> Any:
        nonlocal lines
        lines += 1
        return count

    collects = gc.isenabled()
    gc.disable()  # Its callbacks and finalizers would be counted.
    sys.settrace(count)
    try:
        found = work(*arguments)
    finally:
        sys.settrace(before)
        if collects:
            gc.enable()
    return lines, found
