"""Deprecated members of `holdfast.Protected`: internals that earlier releases exposed.

They still work, and warn with DeprecationWarning. They are defined only at run time and left out of `dir()`, so that
editors, type checkers, `help()` and the generated reference do not offer them.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from .assembly import start_loop
from .data.loop_state import LoopState
from .loop import ProtectedLoop
from .restorer import Restorer
from .snapshot.checkpointing import CheckpointRequest

METHODS: Final = {
    "draw_on": "restore_rng",
    "enter": "restorer.enter",
    "fence": "wait_for_copy",
    "inexact": "inexact",
    "load_state_dict": "progress.load_state_dict",
    "note_batch": "note_batch",
    "reads": "track_position",
    "report": "restorer.report",
    "rewind": "restorer.undo_setup",
    "say": "notify",
    "state_dict": "progress.state_dict",
}
"""Each deprecated method, and the path from ProtectedLoop to its implementation."""
PARTS: Final = {"": ProtectedLoop, "progress": LoopState, "restorer": Restorer}
ATTRIBUTES: Final = {"fences": "copy_hooks"}
"""Instance attributes that have another name in ProtectedLoop."""
_INTERNAL: Final = "it is internal to Holdfast"


def _warn(what: str, advice: str = _INTERNAL) -> None:
    warnings.warn(f"holdfast.Protected{what} is deprecated: {advice}", DeprecationWarning, stacklevel=3)


def _forwarder(name: str, target: str) -> Callable[..., Any]:
    part, _, member = target.rpartition(".")

    @functools.wraps(getattr(PARTS[part], member), assigned=())  # Only for the signature.
    def method(self: Any, *args: Any, **kwargs: Any) -> Any:
        _warn(f".{name}()", "call wait_for_copy()" if name == "fence" else _INTERNAL)
        return attrgetter(target)(self._implementation)(*args, **kwargs)

    method.__name__, method.__qualname__ = name, f"Protected.{name}"
    return method


def _visible(names: Iterable[str]) -> list[str]:
    return [name for name in names if name not in METHODS]


class _HidesDeprecated(type):
    def __dir__(cls) -> list[str]:
        return _visible(super().__dir__())


class DeprecatedMembers(metaclass=_HidesDeprecated):
    """The base class that gives Protected its deprecated members."""

    def __dir__(self) -> list[str]:
        return _visible(super().__dir__())

    if not TYPE_CHECKING:

        def __init__(self, objects: dict[str, Any], *, every: int, disk: CheckpointRequest | None = None) -> None:
            """Deprecated: call holdfast.protect()."""
            _warn("()", "call holdfast.protect()")
            self._implementation = start_loop(objects, every=every, by_script=True, disk=disk)

        def __getattr__(self, name: str) -> Any:
            attributes = vars(self._implementation) if "_implementation" in vars(self) else {}
            if (target := ATTRIBUTES.get(name, name)) not in attributes:
                raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}", name=name, obj=self)
            _warn(f".{name}")
            return attributes[target]


for _name, _target in METHODS.items():
    setattr(DeprecatedMembers, _name, _forwarder(_name, _target))
