"""Reads and sets the local variables of a function that is running further up the stack, as a debugger does."""

import sys
import traceback
from collections.abc import Collection
from types import CodeType, FrameType
from typing import Any


def variables_of(code: CodeType) -> set[str]:
    """The names of a function's local variables."""
    return {*code.co_varnames, *code.co_cellvars}


class RunningCall:
    """One call of a function. Use it only on that call's thread."""

    def __init__(self, frame: FrameType) -> None:
        self._frame = frame

    @staticmethod
    def with_variables(names: Collection[str]) -> RunningCall | None:
        """The innermost call whose function has all these variables, or None."""
        for frame, _ in traceback.walk_stack(sys._getframe(1)):
            if variables_of(frame.f_code).issuperset(names):
                return RunningCall(frame)
        return None

    def is_caller(self) -> bool:
        """Whether this call has directly called the function that asks."""
        return sys._getframe(2) is self._frame

    def get(self, name: str) -> Any:
        """The value of a variable. None if it has none."""
        return self._frame.f_locals.get(name)

    def set(self, **values: Any) -> None:
        """Assign to variables."""
        assert variables_of(self._frame.f_code).issuperset(values)
        self._frame.f_locals.update(values)
        assert all(self.get(name) is value for name, value in values.items())
