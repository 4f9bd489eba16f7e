"""The one place that wraps Python's file functions. Policies decide what happens to a call.

    guard.py, private_view.py    keep a repeated setup from destroying files
    repeats.py                   lets repeated steps remove their files and create their folders again
    step_watch.py                records what the steps of a trial change

A call passes through the policies, newest first. An audit hook would not do: it cannot redirect a call, or be removed.
Invariant: a function is wrapped once, and only while a policy handles it, in whichever order the policies close.
"""

import functools
import os
import pkgutil
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from types import FrameType
from typing import Any, Final

from ...base.repeat.patches import replace_everywhere

AnyPath = str | bytes | os.PathLike[str]
Handler = Callable[..., object]
"""Receives a function that carries the call out, and then the call's arguments."""
OPERATIONS: Final = {
    "open": ("builtins:open",),
    "open_descriptor": ("os:open",),
    "mkdir": ("os:mkdir",),
    "rmdir": ("os:rmdir",),
    "remove": ("os:remove", "os:unlink"),
    "remove_tree": ("shutil:rmtree",),
    "rename": ("os:rename", "os:replace"),
    "truncate": ("os:truncate",),
    "link": ("os:link",),
    "symlink": ("os:symlink",),
    "copy": ("shutil:copyfile",),
    "metadata": ("os:stat", "os:chmod", "os:utime"),
    "lstat": ("os:lstat",),
    "access": ("os:access",),
    "listdir": ("os:listdir",),
    "scandir": ("os:scandir",),
    "save_tensors": ("safetensors:serialize_file",),
}
_wrappers: Final[dict[str, _Wrapper]] = {}


class FilePolicy:
    """Handlers for this process's file operations, until close(). They do not see the calls that they make."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._thread = threading.local()
        self._undo = ExitStack()

    def handle(self, **handlers: Handler) -> None:
        """Add handlers, by their keys in OPERATIONS."""
        for operation, handler in handlers.items():
            for name in OPERATIONS[operation]:
                with suppress(ImportError):  # Python may be built without SQLite.
                    wrapper = _wrappers.get(name) or _Wrapper(name)
                    wrapper.chain = [(self, handler), *wrapper.chain]
                    self._undo.callback(wrapper.remove, self)
        new = [wrapper for wrapper in _wrappers.values() if wrapper.undo is None]
        undo = replace_everywhere({wrapper.original: wrapper for wrapper in new})
        for wrapper in new:
            wrapper.undo = undo[wrapper.original]

    def close(self) -> None:
        """Stop handling calls, also where a reference to a wrapper remains."""
        self._pid = 0
        self._undo.close()

    @property
    def active(self) -> bool:
        """Whether this policy sees a call from this thread."""
        return self._pid == os.getpid() and not getattr(self._thread, "suspended", False)

    @contextmanager
    def suspended(self, suspended: bool = True) -> Iterator[None]:
        """Let this thread's calls skip this policy, or with False, reach it again."""
        before = getattr(self._thread, "suspended", False)
        self._thread.suspended = suspended
        try:
            yield
        finally:
            self._thread.suspended = before


def calling_frames() -> Iterator[FrameType]:
    """The stack, innermost first, without the interceptor and the standard library."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if module != __name__ and module.partition(".")[0] not in sys.stdlib_module_names:
            yield frame


def calling_modules() -> Iterator[str]:
    """The modules of calling_frames()."""
    return (str(frame.f_globals.get("__name__")) for frame in calling_frames())


class _Wrapper:
    """Stands in for a built-in function. Like one, it does not become a method when a class stores it."""

    def __init__(self, name: str) -> None:
        original = pkgutil.resolve_name(name)
        functools.update_wrapper(self, original)
        self.original = original
        self.chain: Sequence[tuple[FilePolicy, Handler]] = ()
        self.undo: ExitStack | None = None
        self._name = name
        _wrappers[name] = self

    def remove(self, closed: FilePolicy) -> None:
        self.chain = [(policy, handler) for policy, handler in self.chain if policy is not closed]
        if not self.chain and self.undo is not None:
            self.undo.close()
            _wrappers.pop(self._name, None)  # A policy may have added two handlers.

    def __call__(self, *args: Any, **kwargs: Any) -> object:
        return self._dispatch(self.chain, *args, **kwargs)

    def _dispatch(self, chain: Sequence[tuple[FilePolicy, Handler]], /, *args: Any, **kwargs: Any) -> object:
        for index, (policy, handler) in enumerate(chain):
            if policy.active:
                with policy.suspended():
                    return handler(functools.partial(self._dispatch, chain[index + 1 :]), *args, **kwargs)
        return self.original(*args, **kwargs)

    def __eq__(self, other: object) -> bool:  # for sets such as os.supports_dir_fd
        return other is self or other is self.original

    def __hash__(self) -> int:
        return hash(self.original)

    def __reduce__(self) -> tuple[object, ...]:
        return pkgutil.resolve_name, (self._name,)
