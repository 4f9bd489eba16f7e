"""This host's devices: their names, the checks that are running, and the excluded ones, which the run folder records.

    RUN_FOLDER/bad-devices/GPU-UUID.json, or HOST+DEVICE.json ──▶ this host's hello ──▶ the leader's cluster state ──┐
                        ▲────────────────────────────────────────────────────────────────────────────────────────────┘

Each device has a file of its own, so hosts that share the folder never write the same one.
"""

import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final
from urllib.parse import quote

from holdfast.proto import env
from holdfast.proto.ids import NO_STEP
from holdfast.proto.inputs.records import load_record
from holdfast.proto.inputs.typed import as_type
from holdfast.proto.lease import Word
from holdfast.proto.log import job_log, without_secrets
from holdfast.proto.messages.bad_device import PLACE, BadDevice
from holdfast.proto.slow_storage import StorageQueue

from ...options import JobOptions
from ..gpus import UUID_PREFIXES, nvml_name
from .device_blame import Failure
from .device_check import CheckedDevice, DeviceCheck
from .gpu_watch import GpuWatch
from .spawner import Program
from .watcher import Slot, SlotState

FOLDER: Final = "bad-devices"


@dataclass(slots=True)
class HostDevices:
    """The places of a host, and the files of those that are excluded. A file that cannot be used costs a warning."""

    host: str
    capacity: int = 0
    gpus: Sequence[str] = ()
    """The names of the GPUs that the agent sees."""
    run_folder: Path | None = None
    _recorded: dict[str, BadDevice] = field(default_factory=dict)
    _writes: StorageQueue = field(default_factory=StorageQueue, compare=False)

    def name(self, place: int, *, gpu: bool) -> str:
        """The name of the GPU that a place selects, or without `gpu` of the place itself."""
        return self.gpus[place % len(self.gpus)] if gpu and self.gpus else f"{PLACE}{place}"

    def load(self) -> tuple[BadDevice, ...]:
        """The devices of this host that an earlier run in the folder has excluded."""
        found: dict[int, BadDevice] = {}
        for place in range(max(self.capacity, len(self.gpus))):
            names = [self.name(place, gpu=True)] if self.gpus else []
            for device in names + ([self.name(place, gpu=False)] if place < self.capacity else []):
                if (path := self._path(device)) is None or not os.path.lexists(path):
                    continue
                try:
                    saved = load_record(path, dict)
                    reason, error = str(saved["reason"]), str(saved["error"])
                    step = as_type(saved.get("step", NO_STEP), int)
                except (OSError, ValueError, KeyError) as problem:
                    job_log.warning(f"warning: ignoring {path}, which cannot be read: {problem!r}")
                    continue
                found[place] = self._recorded[device] = BadDevice(device, place, reason=reason, error=error, step=step)
                job_log.warning(
                    f"device {device} was excluded by an earlier run: {reason}; delete {path} to use it again"
                )
        return tuple(found.values())

    def follow(self, before: Sequence[BadDevice], now: Sequence[BadDevice]) -> None:
        """Bring the files up to date with a change of the leader's list."""
        for bad in now:
            self.record(bad)
        for device in {bad.device for bad in before} - {bad.device for bad in now}:
            if self._recorded.pop(device, None) is not None:
                self._change(device, lambda path: path.unlink(missing_ok=True))

    def record(self, bad: BadDevice) -> None:
        """Write the file of an excluded device. A suspicion is not recorded."""
        if bad.suspected or bad.device in self._recorded:
            return
        self._recorded[bad.device] = bad
        failure = without_secrets({"reason": bad.reason, "error": bad.error, "step": bad.step})
        text = json.dumps({"host": self.host, "device": bad.device, **failure})

        def write(path: Path) -> None:
            path.parent.mkdir(parents=True, exist_ok=True)
            partial = path.with_suffix(".partial")
            partial.write_text(text + "\n")
            partial.replace(path)

        self._change(bad.device, write)

    def _change(self, device: str, change: Callable[[Path], None]) -> None:
        self._writes.submit(lambda: self._apply(device, change))

    def _apply(self, device: str, change: Callable[[Path], None]) -> None:
        if (path := self._path(device)) is not None:
            try:
                change(path)
            except OSError as error:
                job_log.warning(f"warning: cannot update {path}: {error.strerror}")

    def _path(self, device: str) -> Path | None:
        """A UUID identifies a GPU under any host name, and those of containers change with every start."""
        name = device if device.startswith(UUID_PREFIXES) else f"{self.host}+{device}"
        return self.run_folder / FOLDER / f"{quote(name, safe='+:')}.json" if self.run_folder is not None else None


@dataclass(slots=True)
class _Pending:
    slot: Slot
    failure: Failure
    device: str
    target: CheckedDevice
    check: DeviceCheck | None = None


class DeviceChecks:
    """The checks of this host's places. Methods are called under the supervisor's lock."""

    def __init__(
        self, options: JobOptions, devices: HostDevices, gpus: GpuWatch, is_free: Callable[[int], bool]
    ) -> None:
        """`is_free(place)` is whether the lost process has released the device, for which a check waits."""
        self._options, self._devices, self._is_free = options, devices, is_free
        self._gpus = gpus
        self._pending: dict[int, _Pending] = {}
        self.injected: set[int] = set()
        """The places into which the fault `device` was injected."""

    def __contains__(self, place: int) -> bool:
        return place in self._pending

    def identify(self, slot: Slot, program: Program, *, gpu_job: bool) -> tuple[str, int | None]:
        """The name of the device that a lost process used, and its index among the GPUs that the process saw.

        A script that does not choose its GPU by LOCAL_RANK would not use a free one, so its place is named instead.
        """
        gpus, chosen = self._devices.gpus, slot.page.lease.get(Word.DEVICE)
        own = program.local_number % len(gpus) if gpus else 0
        index = slot.gpu if chosen else own if gpu_job and gpus else None
        return self._devices.name(slot.local_rank, gpu=index == own), index

    def begin(self, slot: Slot, program: Program, failure: Failure, *, gpu_job: bool) -> None:
        """Check the device of a lost process."""
        device, gpu = self.identify(slot, program, gpu_job=gpu_job)
        variables = {env.CHECK_DEVICE: device, env.CHECK_RANK: str(slot.rank), env.CHECK_HOST: self._devices.host}
        environment = {name: value for name, value in program.environment.items() if name != env.TOKEN} | variables
        target = CheckedDevice(gpu=gpu, environment=environment, injected=slot.local_rank in self.injected)
        self._pending[slot.local_rank] = _Pending(slot, failure, device, target)

    def results(self) -> Iterator[tuple[Slot, Failure, str, str]]:
        """Advance the checks. For each that has ended, yield its slot, failure and device, and what was found wrong."""
        for place, one in list(self._pending.items()):
            if (found := self._advance(place, one)) is not None:
                self.cancel(place)
                yield one.slot, one.failure, one.device, found

    def cancel(self, place: int) -> None:
        """End the check of a place, if there is one."""
        if (one := self._pending.pop(place, None)) is not None and one.check is not None:
            one.check.close()

    def close(self) -> None:
        """End all checks."""
        for place in list(self._pending):
            self.cancel(place)

    def _with_history(self, target: CheckedDevice) -> CheckedDevice:
        if target.gpu is None:
            return target
        variables = target.environment
        several = variables.get("WORLD_SIZE") != variables.get("LOCAL_WORLD_SIZE")
        return replace(target, options=self._gpus.probe_options(nvml_name(target.gpu, variables), uses_network=several))

    def _advance(self, place: int, one: _Pending) -> str | None:
        now_s, options = time.monotonic(), self._options
        if one.check is None and one.slot.state is not SlotState.RUNNING and self._is_free(place):
            target = self._with_history(one.target)
            try:
                one.check = DeviceCheck(target, options.health_check, now_s, options.health_timeout_s)
            except OSError as error:
                job_log.warning(f"warning: device {one.device} cannot be checked: {error}")
                return ""
        return one.check.poll(now_s) if one.check is not None else None
