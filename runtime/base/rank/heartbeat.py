"""The rank's side of the lease page: progress from the training thread, and heartbeats from the monitor thread.

The page also records statistics and the longest recent phase, because a program may take that long again. Each renewal
checks for a requested fault, which costs one memory read.
"""

import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from types import FrameType

import torch
import torch.distributed as dist

from holdfast.proto.faults import FaultKind
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import MUST_WAIT, ON_CPU, ON_GPU, LeasePage, Phase, StepCommit, StepScalar, Word
from holdfast.proto.net.codec import to_proto
from holdfast.proto.recovery.slow_phases import SLOW_NS, SlowPhases
from holdfast.proto.scalars import stored_name

from .batch_watch import BatchWatch
from .collective_marks import CollectiveMarks
from .device_progress import DeviceProgress
from .fault_injection import fire
from .group_timeouts import longest_chosen_s
from .hang_probe import Witness
from .whereabouts import Locator


class Lease:
    """Writes a rank's lease page. The training thread creates it and calls every method except `beat`."""

    def __init__(self, page: LeasePage, on_order: Callable[[int], None] | None = None) -> None:
        self.page = page
        self._on_order = on_order
        self._last_ns = self._step_began_ns = time.monotonic_ns()
        self._thread = threading.get_ident()
        self._longest_ns = self._published_ns = 0
        self._slow_phases = SlowPhases()
        self._commits = 0
        self._last_steps_ns = deque([0, 0, 0], maxlen=3)
        self._phase = Phase.STARTING
        self._witness = Witness(page, self._locate)
        self.locator = Locator()
        self.batch_watch = BatchWatch(page)
        self._device: DeviceProgress | None = None
        self.own_end: Callable[[], int] = lambda: 0
        self.on_planned_end: Callable[[], None] = lambda: None
        self.on_stop_request: Callable[[], None] = lambda: None
        """Called on every heartbeat while the job is being stopped."""
        self.scalars: dict[str, float] = {}
        """The newest value of each name that measured() has got."""
        self._read_groups()

    def _read_groups(self) -> None:
        self._group_count = dist.get_pg_count()
        self.page.set(Word.TIMEOUT_S, longest_chosen_s())
        if self.locator.marks is not None:
            self.locator.marks.follow_groups()

    def watch(self, device: torch.device) -> None:
        """Record the device that the rank trains on. If it is a GPU, follow its progress from now on."""
        on_cpu = device.type == "cpu"
        self.page.set(Word.DEVICE, ON_CPU if on_cpu else ON_GPU + (device.index or 0))
        if self.page.get(Word.DEVICE_BROKEN):
            fire(FaultKind.DEVICE)
        polled = self.page.get(Word.BEAT_NS)  # without an agent there is no monitor thread
        self._device = DeviceProgress(self.page, device) if polled and not on_cpu else None
        if self._device is not None and self.page.get(Word.MARKS_COLLECTIVES) and self.locator.marks is None:
            self.locator.marks = CollectiveMarks(device)
            self.locator.marks.follow_groups()

    def renew(self, phase: Phase) -> None:
        """Record progress. `phase` is the phase that starts now."""
        now_ns = time.monotonic_ns()
        length_ns = 0 if self._phase is Phase.WAITING else now_ns - self._last_ns
        if length_ns > SLOW_NS:
            self._slow_phases.record(length_ns, now_ns)
        if length_ns > SLOW_NS or length_ns > self._longest_ns:
            self._longest_ns = max(self._longest_ns, length_ns)
            self._publish_longest(now_ns)
        self._last_ns, self._phase = now_ns, phase
        if phase is not Phase.WAITING:
            self.page.set(Word.REJOINING, phase is Phase.RECOVERING)
        self.page.renew(now_ns, phase)
        if dist.get_pg_count() != self._group_count:
            self._read_groups()
        if self._device is not None:
            self._device.mark(phase)
        order = self.page.get(Word.FAULT_ORDER)
        if order and self._on_order is not None:
            self.page.set(Word.FAULT_ORDER, 0)
            self._on_order(order - 1)

    def _publish_longest(self, now_ns: int) -> None:
        self._published_ns = now_ns
        self.page.set(Word.LONGEST_NS, max(min(self._longest_ns, SLOW_NS), self._slow_phases.longest_ns(now_ns)))

    def committed(self, step: int, loss: float, seconds: float, tokens: int, trainer: int = 1) -> None:
        """Record a committed step's statistics for the display and the step record."""
        page, now_ns = self.page, time.monotonic_ns()
        whole_s, self._step_began_ns = (now_ns - self._step_began_ns) / 1e9, now_ns
        page.add_commit(StepCommit(time.time(), whole_s, loss, step, tokens, page.get(Word.GENERATION), trainer))
        page.set(Word.STEP, step + 1)
        page.set(Word.STEP_NS, int(seconds * 1e9))
        page.set(Word.COMMIT_NS, now_ns)
        self._last_steps_ns.append(int(seconds * 1e9))
        page.set(Word.STEADY_NS, min(self._longest_ns, *self._last_steps_ns))
        if now_ns > self._published_ns + SLOW_NS and page.get(Word.LONGEST_NS) > SLOW_NS:
            self._publish_longest(now_ns)
        self._commits += 1
        if self._commits.bit_count() == 1:  # A framework may shorten its timeouts after the first steps.
            self._read_groups()

    def measured(self, step: int, scalars: Mapping[str, float], trainer: int = 1) -> None:
        """Record numbers of a committed step (proto/scalars.py)."""
        generation = self.page.get(Word.GENERATION)
        for name, value in scalars.items():
            self.page.add_scalar(StepScalar(value, step, generation, trainer, stored_name(name)))
        self.scalars.update(scalars)

    def describe(self, until: int, layers: Sequence[int] = ()) -> None:
        """Record, for the display, the script's last step and the layers that this rank runs."""
        self.page.set(Word.UNTIL, int(until) if 0 < until < 1 << 62 else 0)  # a loop may run until math.inf
        self.page.set(Word.FIRST_LAYER, min(layers, default=-1) + 1)
        self.page.set(Word.LAST_LAYER, max(layers, default=-1) + 1)

    def joined(self, generation: int, step: int) -> None:
        """Record that a new generation has formed."""
        self._step_began_ns = time.monotonic_ns()
        self.locator.since_ns = time.time_ns()
        self._read_groups()  # A warm standby has only now connected its groups.
        self.page.set(Word.GENERATION, generation)
        self.page.set(Word.STEP, step + 1 if step != NO_STEP else 0)

    def snapshot(self, step: int, skipped: int) -> None:
        """Record a completed snapshot copy."""
        self.page.set(Word.SNAPSHOT_STEP, step + 1)
        self.page.set(Word.SKIPPED, skipped)

    def set_snapshot_pending(self, owed: bool) -> None:
        """Record whether a step that others may have seen is still not fully copied."""
        self.page.set(Word.OWED, int(owed))

    def _locate(self, frame: FrameType, action: int) -> None:
        found = self.locator.locate(frame, action, self.page.phase)
        self.page.give_whereabouts(action, to_proto(found).SerializeToString())

    def beat(self) -> None:
        """Send a heartbeat from the monitor thread, and diagnose the training thread if it is stalled."""
        self.page.set(Word.OWN_END, self.own_end())
        self.page.set(Word.BEAT_NS, time.monotonic_ns())
        if self.page.get(Word.STOP_REQUEST) == MUST_WAIT:
            self.on_stop_request()
        self._witness.look()
        if (device := self._device) is not None:
            device.poll(time.monotonic_ns(), awaits_peer=self.locator.device_awaits_peer)
        else:
            self.page.set(Word.DEVICE_STALL_NS, 0)
        if (request := self.page.get(Word.STACK_ASKED)) not in (0, self.page.get(Word.STACK_GIVEN)):
            # The signal used for hung ranks would interrupt the system calls of a healthy one.
            frames = traceback.walk_stack(sys._current_frames().get(self._thread))
            lines = (f"{frame.f_code.co_qualname}\t{frame.f_code.co_filename}:{line}" for frame, line in frames)
            self.page.give_stack(request, "\n".join(lines))
