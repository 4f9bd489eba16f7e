"""Shows which collectives a GPU has reached, which the flight recorder of torch's second NCCL backend does not.

    the thread that issues a collective ── an event before it ──▶ has_reached(), in the monitor thread ──▶ Whereabouts

A GPU that has reached an incomplete collective waits for others. The marks cost time in every collective, so the agent
asks for them only after several GPUs have stalled together.
"""

import atexit
import threading
import time
import weakref
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

import torch

from .. import torch_compat
from ..device import streams
from ..device.backend import is_capturing

HOOK_ID: Final = int.from_bytes(b"holdfast") >> 8
MARKS_MAX: Final = 4096
"""More than a GPU's launch queue and the flight recorder hold."""


@dataclass(frozen=True, slots=True)
class _Mark:
    group: str
    issued_ns: int
    """The wall time after the call, in which the flight recorder has made its entry."""
    before: torch.Event


class CollectiveMarks:
    """The marks of one GPU."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._groups: weakref.WeakSet[Any] = weakref.WeakSet()
        self._marks: deque[_Mark] = deque(maxlen=MARKS_MAX)
        self._issuing = threading.local()
        atexit.register(self._unhook)  # A group may outlive the interpreter, and could then not release its hooks.

    def follow_groups(self) -> None:
        """Mark the collectives of all current process groups from now on. Releases without these hooks need none."""
        for outer in torch_compat.process_groups():
            group = getattr(outer, "inner", outer)  # Under --warm-standbys, the inner group runs the collectives.
            if hasattr(group, "register_pre_hook") and group not in self._groups:
                self._groups.add(group)
                group.register_pre_hook(HOOK_ID, self._before)
                group.register_post_hook(HOOK_ID, partial(self._after, group.group_name))

    def has_reached(self, group: str, created_ns: int) -> bool:
        """Whether the GPU is known to have finished all work before the flight recorder's entry of that wall time."""
        mark = next((mark for mark in self._marks.copy() if mark.group == group and mark.issued_ns >= created_ns), None)
        return mark is not None and _is_complete(mark.before)

    def count_unreached(self) -> int:
        """The number of marks that the GPU has yet to pass."""
        return sum(not _is_complete(mark.before) for mark in self._marks.copy())

    def _before(self, _: object) -> None:
        self._issuing.event = None if is_capturing() else streams.mark(self._device)

    def _after(self, group: str, _: object) -> None:
        if (event := vars(self._issuing).pop("event", None)) is not None:
            self._marks.append(_Mark(group, time.time_ns(), event))

    def _unhook(self) -> None:
        for group in list(self._groups):
            if hasattr(group, "unregister_pre_hook"):
                group.unregister_pre_hook(HOOK_ID)
                group.unregister_post_hook(HOOK_ID)


def _is_complete(event: torch.Event) -> bool:
    with suppress(RuntimeError):  # The device has failed.
        return event.query()
    return False
