"""Which of a trainer's callbacks are active, for scripts that add or remove some during training.

Invariant: a restored roster takes effect only when the first step begins. A restarted script repeats the hooks before
that step, and one of them may remove a callback that it expects to find.
"""

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

from ..state.objects import labelled


class _WatchedList(list[Any]):
    """While a loop calls the callbacks, reports the one that requests a stop. A copy is a plain list."""

    is_stopping: Callable[[], bool]
    on_stop: Callable[[Any], None]

    def __iter__(self) -> Iterator[Any]:
        is_stopping = self.is_stopping()
        for callback in super().__iter__():
            was_stopping = is_stopping
            yield callback
            is_stopping = self.is_stopping()
            if is_stopping and not was_stopping:
                self.on_stop(callback)

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        return list, (self[:],)


class CallbackRoster:
    """The changes to a list of callbacks since training began."""

    def __init__(self, callbacks: Callable[[], list[Any]], is_ours: Callable[[Any], bool]) -> None:
        """`callbacks` returns the framework's own list."""
        self._callbacks = callbacks
        self._first = list(callbacks())
        self.initial = [one for one in self._first if not is_ours(one)]
        """The script's callbacks when training began, including those that have been removed since."""
        self._ids = set(map(id, self._first))
        self._restored: str | None = None
        self._stopper: Any = None

    def watch_stops(self, owner: Any, is_stopping: Callable[[], bool], undo: ExitStack) -> None:
        """Notice which of `owner.callbacks` asks the loop to stop, until `undo` is closed."""

        def on_stop(callback: Any) -> None:
            self._stopper = callback

        watched = _WatchedList(owner.callbacks)
        watched.is_stopping = is_stopping
        watched.on_stop = on_stop
        owner.callbacks = watched
        undo.callback(lambda: setattr(owner, "callbacks", owner.callbacks[:]))

    def stopper(self) -> str:
        """The name of the callback that has stopped the loop; empty if none has."""
        if self._stopper is None:
            return ""
        return next((name for name, callback in labelled(self.known()).items() if callback is self._stopper), "")

    def known(self) -> list[Any]:
        """The initial callbacks, and those that have been added. A removed one may return with its state."""
        return [*self.initial, *(one for one in self._callbacks() if id(one) not in self._ids)]

    def state(self) -> str:
        """The names of the removed and of the added callbacks, as JSON; empty if there are none."""
        if self._restored is not None:
            return self._restored
        active = set(map(id, self._callbacks()))
        if active == self._ids:
            return ""
        named = labelled(self.known())
        removed = [name for name, one in named.items() if id(one) not in active]
        return json.dumps([removed, [name for name, one in named.items() if id(one) not in self._ids]])

    def restore(self, state: str | None) -> None:
        """Keep the result of state() until apply(). None leaves the callbacks as they are."""
        self._restored = state

    def apply(self) -> list[str]:
        """Give the list its restored members. Returns descriptions of those that this process does not have."""
        if self._restored is None:
            return []
        removed, added = json.loads(self._restored or "[[], []]")
        self._restored = None
        named = labelled(self.known())
        unwanted = {
            id(one) for name, one in named.items() if (name in removed if id(one) in self._ids else name not in added)
        }
        callbacks = self._callbacks()
        callbacks[:] = [one for one in callbacks if id(one) not in unwanted]
        active = set(map(id, callbacks))
        for place, one in enumerate(one for one in self._first if id(one) not in unwanted):
            if id(one) not in active:  # The step that removed it is repeated in the same process.
                callbacks.insert(place, one)
        return [f"the callback {name}, which the script added during training" for name in added if name not in named]
