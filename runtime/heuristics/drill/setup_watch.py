"""What a drill must know about a script's setup in order to start the job over."""

from __future__ import annotations

import os
import sys
import traceback
import weakref
from collections.abc import Callable
from typing import IO, Any, ClassVar, cast

from holdfast.proto import env

from ..file_guard.interceptor import AnyPath, FilePolicy


def watched() -> SetupWatch | None:
    """What has been observed of this process's setup under --drill."""
    return SetupWatch.current


class SetupWatch:
    """Observes this process from its construction on."""

    current: ClassVar[SetupWatch | None] = None

    def __init__(self) -> None:
        self.logs = weakref.WeakSet[IO[Any]]()
        """The streams that the setup has opened for writing, to which the steps may add rows."""
        self.created = weakref.WeakSet[IO[Any]]()
        """Those whose files did not exist. A script may conclude from that that it must write a header."""
        self.askers: set[str] = set()
        """The modules that have read HOLDFAST_INCARNATION, and so may skip in a later process what they did here."""
        self._policy = FilePolicy()
        self._policy.handle(open=self._open)
        self._environ = cast("Any", type(os.environ))
        self._lookup = self._environ.__getitem__
        self._environ.__getitem__ = lambda environ, key: self._look_up(environ, key)

    def setup_ends(self) -> None:
        """Stop collecting streams."""
        self._policy.close()

    def close(self) -> None:
        """Stop observing the environment."""
        self._environ.__getitem__ = self._lookup

    def _open(self, open_: Callable[..., IO[Any]], file: AnyPath | int, *args: Any, **kwargs: Any) -> IO[Any]:
        is_new = isinstance(file, (str, os.PathLike)) and not os.path.lexists(file)
        stream = open_(file, *args, **kwargs)
        if not isinstance(file, int) and stream.writable():
            self.logs.add(stream)
            if is_new:
                self.created.add(stream)
        return stream

    def _look_up(self, environ: Any, key: Any) -> Any:
        if key == env.INCARNATION:
            modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(sys._getframe()))
            self.askers.add(next((name for name in modules if name not in (__name__, "os", "collections.abc")), ""))
        return self._lookup(environ, key)
