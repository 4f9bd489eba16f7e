"""Describes a training thread that makes no progress, for the coordinator's hang detector.

    its stack and CPU time, torch's flight recorder,
    the Trainer's mailbox, the TCP counters           ──▶ Whereabouts ──▶ lease page

Invariant: a thread counts as waiting for another rank only on positive evidence, because a job in which all ranks wait
is restarted within seconds. Times count the observations, so they do not advance while the process is suspended.
"""

import linecache
import os
import re
import sys
import threading
import time
import traceback
from collections.abc import Mapping, Sequence
from dataclasses import replace
from types import FrameType
from typing import Any, Final, Protocol

import torch.distributed as dist

from holdfast.proto.lease import Phase
from holdfast.proto.messages.stalls import RecordedCollective, Whereabouts

from .. import torch_compat
from . import tcp_traffic
from .collective_marks import CollectiveMarks
from .group_timeouts import chosen_s

COMPUTING_NS: Final = 10_000_000
"""A thread that uses more CPU time between two observations is not blocked."""
TRANSFER_BYTES: Final = 4096
"""Less traffic between two observations is taken for keepalives and logging."""
FRAMES_MAX: Final = 32
COLLECTIVES_MAX: Final = 4
CONNECTIONS_MAX: Final = 2048

_LIBRARIES: Final = sys.stdlib_module_names | {"torch", "holdfast", "typing_extensions"}
_WRAPPERS: Final = re.compile(r"_|<|wrap|decorate|inner")
_COLLECTIVES: Final = re.compile(r"barrier|reduce|gather|scatter|broadcast|all_to_all|send|recv")
_MAY_WAIT: Final = re.compile(
    rf"torch\.(autograd|nn\.parallel|futures|_ops|distributed(?!\.checkpoint|\.rpc))|{re.escape(torch_compat.__name__)}"
)
"""The modules from which C++ code waits for a collective that was started earlier."""
_HOST_SERVICES: Final = ("holdfast.ckpt", "holdfast.runtime.base.snapshot")


class Mailbox(Protocol):
    """What a Trainer's transport shows of its transfers."""

    blocks_device: bool

    @property
    def sent(self) -> Mapping[int, int]:
        """The number of messages to each rank."""

    @property
    def received(self) -> Mapping[int, int]:
        """The number of messages from each rank."""

    @property
    def is_awaited(self) -> bool:
        """Whether a thread waits for a message."""


class Locator:
    """Create it in the training thread, and call `locate` from the monitor thread once a second during a silence."""

    def __init__(self) -> None:
        self.mailbox: Mailbox | None = None
        """That of a Trainer's current generation."""
        self.marks: CollectiveMarks | None = None
        """Set if the agent has asked for them."""
        self.since_ns = 0
        """Collectives from before this wall time belong to an earlier generation."""
        self._thread = threading.get_ident()
        self._clock = time.pthread_getcpuclockid(self._thread)
        self._last = Whereabouts()
        self._counters: object = None
        self._cpu_ns = 0
        self._traffic: dict[int, tcp_traffic.Traffic] = {}

    @property
    def device_awaits_peer(self) -> bool:
        """Whether a Trainer's GPU waits for a transfer. The host then blocks at any use of the device, and may spin."""
        return self.mailbox is not None and self.mailbox.blocks_device

    def locate(self, frame: FrameType, action: int, phase: Phase) -> Whereabouts:
        """Observe the thread, whose innermost frame is `frame`. `action` counts the renewals of its lease."""
        frames = [outer for outer, _ in traceback.walk_stack(frame)]
        last = self._last
        receives, sends = self._transfers(action)
        used_ns = time.clock_gettime_ns(self._clock) - self._cpu_ns
        self._cpu_ns += used_ns
        found = replace(place_of(frames), quiet_s=0 if receives or sends else last.quiet_s + 1)
        # A logger's uploads must not hide a deadlock. What goes to another rank counts where it arrives.
        if not receives and found.stack == last.stack:
            # Reading the entire flight recorder holds the GIL for tens of milliseconds, so it is read once.
            found = replace(found, collectives=last.collectives or last_collectives(self.since_ns, self.marks))
            on_device = self.device_awaits_peer
            own_wait = on_device or (phase is Phase.WAITING and self._waits_for_message(frames))
            if on_device or (used_ns < COMPUTING_NS and (own_wait or waits_in_torch(frame, found))):
                found = self._with_links(replace(found, waiting_s=last.waiting_s + 1, interruptible=own_wait))
        self._last = found
        return found

    def _transfers(self, action: int) -> tuple[bool, bool]:
        """Whether anything has arrived or completed since the last observation, and whether data was delivered."""
        before = self._traffic
        self._traffic = tcp_traffic.connections()
        pairs = [(before[key], now) for key, now in self._traffic.items() if key in before]
        received = sum(now.received - then.received for then, now in pairs)
        delivered = sum(now.delivered - then.delivered for then, now in pairs)
        groups = [record.get("pg_status") for record in torch_compat.flight_records(entries=False)]
        unreached = self.marks and self.marks.count_unreached()
        counters = (action, groups, self.mailbox and dict(self.mailbox.received), unreached)
        changed = counters != self._counters
        self._counters = counters
        return changed or received > TRANSFER_BYTES, delivered > TRANSFER_BYTES

    def _waits_for_message(self, frames: Sequence[FrameType]) -> bool:
        """Whether a Trainer is blocked on a peer, itself or through the thread that reduces its gradients."""
        if self.mailbox is None or not self.mailbox.is_awaited:
            return False
        modules = [_module(frame) for frame in frames]
        return modules[0] == type(self.mailbox).__module__ or not any(
            name.startswith(_HOST_SERVICES) for name in modules
        )

    def _with_links(self, found: Whereabouts) -> Whereabouts:
        if self.mailbox is not None:
            found = replace(found, sent=dict(self.mailbox.sent), received=dict(self.mailbox.received))
        backlogged = tuple(key for key, one in self._traffic.items() if one.backlogged)
        return replace(found, connections=(*self._traffic,)[:CONNECTIONS_MAX], backlogged=backlogged[:CONNECTIONS_MAX])


def place_of(frames: Sequence[FrameType]) -> Whereabouts:
    """The stack of `frames`, innermost first, without those that started the script, and the user's line in it."""
    users = [i for i, frame in enumerate(frames) if _module(frame).partition(".")[0] not in _LIBRARIES]
    first = users[0] if users else 0
    shown = frames[: users[-1] + 1] if users else frames
    called = (frame.f_code.co_name for frame in reversed(frames[:first]))
    return Whereabouts(
        stack=tuple(
            _printable(f'  File "{frame.f_code.co_filename}", line {frame.f_lineno} in {frame.f_code.co_name}')
            for frame in shown[:FRAMES_MAX]
        ),
        line=_printable(f"{os.path.basename(frames[first].f_code.co_filename)}:{frames[first].f_lineno}"),
        call=next((name for name in called if not _WRAPPERS.match(name)), ""),
    )


def waits_in_torch(frame: FrameType, found: Whereabouts) -> bool:
    """Whether a thread that is blocked in the innermost `frame` is blocked in torch.distributed."""
    module = _module(frame)
    if module == dist.distributed_c10d.__name__:
        return bool(_COLLECTIVES.search(frame.f_code.co_name))
    source = linecache.getline(frame.f_code.co_filename, frame.f_lineno or 0)
    if found.pending is not None and (_MAY_WAIT.match(module) or ".wait(" in source):
        return module.partition(".")[0] not in sys.stdlib_module_names
    if ".wait(" in source:  # The flight recorder has no entries for gloo's sends and receives.
        has_work = any(issubclass(type(value), dist.Work) for value in dict(frame.f_locals).values())
        return has_work or bool(re.search(r"\bi(send|recv)\(", source))
    is_unrecorded = dist.is_initialized() and not found.collectives
    return is_unrecorded and bool(_MAY_WAIT.match(module))


def last_collectives(since_ns: int, marks: CollectiveMarks | None = None) -> tuple[RecordedCollective, ...]:
    """The last completed collectives and the oldest pending ones, from torch's flight recorder."""
    entries = [entry for record in torch_compat.flight_records(entries=True) for entry in record.get("entries", ())]
    recorded = [
        RecordedCollective(
            str(entry["process_group"][0]),
            0 if entry["is_p2p"] else entry["collective_seq_id"],
            entry["profiling_name"].rpartition(":")[2].lstrip("_"),
            str(entry["input_sizes"][:COLLECTIVES_MAX]),
            done=entry["retired"] or entry["state"] == "completed" or entry["time_created_ns"] < since_ns,
            timeout_s=chosen_s(entry["timeout_ms"] / 1000),
            running=entry["state"] == "started" or _is_reached(entry, marks),
        )
        for entry in sorted(entries, key=lambda entry: entry["time_created_ns"])
    ]
    done = [one for one in recorded if one.done]
    pending = [one for one in recorded if not one.done]
    return (*done[-COLLECTIVES_MAX:], *pending[:COLLECTIVES_MAX])


def _is_reached(entry: Mapping[str, Any], marks: CollectiveMarks | None) -> bool:
    if marks is None or entry["retired"]:
        return False
    return marks.has_reached(str(entry["process_group"][0]), entry["time_created_ns"])


def _module(frame: FrameType) -> str:
    """The module's name. A module that runs as the main program has its real name only in its spec."""
    spec = frame.f_globals.get("__spec__")
    is_launcher = spec is not None and spec.name.startswith("holdfast.launcher")
    return "holdfast.launcher" if is_launcher else str(frame.f_globals.get("__name__", ""))


def _printable(text: str) -> str:
    """A path may be of any length, and need not be valid Unicode."""
    return text.encode(errors="replace")[-400:].decode(errors="ignore")
