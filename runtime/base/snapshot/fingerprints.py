"""A cheap fingerprint of each step of a script, by which the coordinator verifies a recovery.

A fingerprint is one digest for each part of the state: weights, optimizer state, batch, random generators and so on.
Large tensors are sampled at evenly spaced positions, so the cost follows the number of tensors and not their size.

Invariant: a fingerprint depends only on values, not on memory addresses or on the order in which state was created, so
a restarted process that recomputes a step exactly gets the same one. Values that are not tensors are left out, apart
from the optimizers' settings, because scripts keep wall-clock times among them.
"""

import ctypes
from collections import UserDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from functools import cache, partial
from itertools import islice
from operator import attrgetter, methodcaller
from typing import Any, Final

import numpy as np
import torch

from holdfast.ckpt.snapshot_metadata import SCRIPT_VARIABLES
from holdfast.proto.messages.fingerprint import (
    BATCH,
    BUFFERS,
    GENERATORS,
    GRADIENT_SUMS,
    GRADIENTS,
    OPTIMIZER_SETTINGS,
    OPTIMIZER_STATE,
    WEIGHTS,
)
from holdfast.proto.recovery import disputes

from ..device.backend import Device, host_memory
from ..state.digest import MIN_SAMPLES, hash_of, sample, sample_by_index, windows
from ..state.dtensor import local_of
from ..state.inspection import Items, all_items, attributes_of, instances_in, is_of
from ..state.owner import Entry
from ..state.tensor_views import DTYPES, bytes_of

WINDOWS: Final = 256
"""The weights and optimizer state are sampled in this many contiguous windows, at least one per tensor. torch.cat()
copies contiguous views with one kernel, but strided ones one by one.
"""
SMALL_BYTES: Final = 8192
"""Other tensors up to this size are read completely. The state of a random generator is smaller."""
BATCH_TENSORS: Final = 8
GRADED: Final = 4
SUMS: Final = 16
_TOPICS: Final = {"rng": GENERATORS, "extra": "extra state of modules", "gradients": "accumulated gradients"}
_UNCOMPARED: Final = (
    "user.trainer.",
    "user.callback values.",
    f"user.{SCRIPT_VARIABLES}.",
    "user.run.data",
    "user.run.turn",
)
"""A framework's logged metrics may be timings, and a loader may describe the same position in several ways."""

Samples = dict[str, list[torch.Tensor]]
Digests = Callable[[], dict[str, int]]
"""Waits for the device, and returns the digest of each part that was sampled."""


def part_of(entry: Entry) -> str:
    """The part of a fingerprint that a buffer or a tensor of the metadata belongs to; empty for none."""
    if entry.state == "buffer":
        return BUFFERS
    if entry.state != "extra" or entry.name.startswith(_UNCOMPARED):
        return ""
    topic, _, path = entry.name.partition(".")
    if topic != "user":
        return _TOPICS.get(topic, "")
    name = path.partition(".")[0].partition("[")[0]
    return "run.memory" if name == "run" else name


class StateSampler:
    """Samples weights and optimizer state. Views of them are reused while the tensors stay in place."""

    def __init__(self, device: Device, count: int = WINDOWS, *, finds_nans: bool = False) -> None:
        """`count` is the number of windows."""
        self.saw_nan = False
        """With `finds_nans`: whether the last samples had one, once they are digested."""
        self._device = device
        self._count = count
        self._finds_nans = finds_nans
        self._addresses: list[int] = []
        self._views: dict[str, list[list[torch.Tensor]]] = {}
        self._memory: dict[str, list[list[Any]]] = {}  # of the parts on the host; valid only at `_addresses`

    def prepare(self, state: Sequence[Entry]) -> None:
        """Create the views, unless they are current."""
        addresses = list(map(methodcaller("data_ptr"), map(attrgetter("tensor"), state)))
        if self._addresses != addresses:
            self._views = {part: _alike(views) for part, views in _views(state, self._count).items()}
            self._memory = {part: found for part, groups in self._views.items() if (found := _memory_of(groups))}
            self._addresses = addresses

    def take(self, state: Sequence[Entry]) -> Digests:
        """Sample the state as it is now."""
        self.prepare(state)
        read = {part: list(map(bytearray().join, memory)) for part, memory in self._memory.items()}
        known = {part: hash_of(data) for part, data in read.items()}
        self.saw_nan = False
        for part in read if self._finds_nans else ():
            pairs = zip(read[part], self._views[part], strict=True)
            self._look([torch.frombuffer(data, dtype=views[0].dtype) for data, views in pairs if data])
        if len(known) == len(self._views):
            return known.copy
        elsewhere = {part: groups for part, groups in self._views.items() if part not in known}
        rest = _digests(elsewhere, self._device, self._look)
        return cache(lambda: known | rest())

    def sums(self, state: Sequence[Entry]) -> Callable[[], tuple[float, ...]]:
        """Sum the samples in SUMS interleaved classes, so that the distance of two states can be estimated.

        The optimizer's state serves if there is any. It follows the gradients, whereas Adam enlarges the noise of a
        vanishing gradient to a full update of the weights.
        """
        self.prepare(state)
        for part in (OPTIMIZER_STATE, WEIGHTS):
            groups = [[view for view in group if view.numel() > 1] for group in self._views.get(part, ())]
            if groups := [group for group in groups if group and group[0].is_floating_point()]:
                samples = _gather(groups)
                return partial(_sums, samples, self._device, self._device.mark())
        return lambda: (0.0,) * SUMS

    def _look(self, tensors: list[torch.Tensor]) -> None:
        self.saw_nan |= self._finds_nans and not all(map(torch.equal, tensors, tensors))


class Fingerprinter:
    """Takes the fingerprints of one rank. Main thread only."""

    def __init__(self, device: Device) -> None:
        self._device = device
        self._batches: list[torch.Tensor] = []
        self._parts: Digests | None = None
        self._sampler = StateSampler(device)

    def note_batch(self, batch: Any) -> None:
        """Include `batch` in the next fingerprint, unless that has enough batches already."""
        views = _data_views(batch, BATCH_TENSORS - len(self._batches))
        self._batches += [view.clone(memory_format=torch.contiguous_format) for view in views]

    def note_parts(self, digests: Digests) -> None:
        """Include these parts in the next fingerprint, unless it has those of an earlier batch."""
        if self._parts is None:
            self._parts = digests

    def skip(self) -> None:
        """Discard the noted batches, because this step gets no fingerprint."""
        self._batches = []
        self._parts = None

    def sums(self, state: Sequence[Entry]) -> Callable[[], tuple[float, ...]]:
        """See StateSampler.sums()."""
        return self._sampler.sums(state)

    def take(
        self, state: Sequence[Entry] | Digests, others: Iterable[Entry], groups: Iterable[Mapping[str, Any]]
    ) -> Digests:
        """Sample the state as it is now.

        Args:
            state: Weights and optimizer state, or samples that have just been taken of them.
            others: Entries of the step's snapshot, if it has one. Its buffers and metadata tensors are included.
            groups: The parameter groups of all optimizers.
        """
        large = state if callable(state) else self._sampler.take(state)
        parts: Samples = defaultdict(list, {BATCH: self._batches})
        noted = self._parts or dict
        self.skip()
        named = [(part, entry) for entry in others if (part := part_of(entry))]
        for part, entry in sorted(named, key=lambda one: one[1].name):
            tensor = entry.tensor
            parts[part].append(sample_by_index(tensor, SMALL_BYTES if tensor.nbytes <= SMALL_BYTES else MIN_SAMPLES))
        small = _digests({part: _alike(views) for part, views in parts.items() if views}, self._device)
        known = {OPTIMIZER_SETTINGS: settings_digest(groups)}
        return lambda: known | noted() | large() | small()


def settings_digest(groups: Iterable[Mapping[str, Any]]) -> int:
    """The digest of the floating-point settings of these parameter groups."""
    settings = [sorted(item for item in group.items() if isinstance(item[1], float)) for group in groups]
    return hash_of([repr(settings).encode()])


def sample_data(part: str, data: Any, device: Device) -> Digests:
    """Sample a batch or a model's arguments as they are now. Data without tensors has no digest."""
    views = _data_views(data, BATCH_TENSORS)
    return _digests({part: _alike(views)}, device) if views else dict


def sample_gradients(parameters: Sequence[torch.Tensor], device: Device, *, has_noise: bool) -> Digests:
    """Sample the gradients of a few parameters. With noise, they are summed with signs that hide their mean."""
    gradients = [local_of(one.grad) for one in parameters[:: len(parameters) // GRADED + 1] if one.grad is not None]
    views = [view for view in _data_views(gradients, GRADED) if view.is_floating_point()]
    if not views or not has_noise:
        return _digests({GRADIENTS: _alike(views)}, device) if views else dict
    samples = _gather(_alike(views))
    mark = device.mark()

    def sums() -> dict[str, int]:
        values = np.concatenate([tensor.cpu().double().numpy() for tensor in _on_host(samples, device, mark)])
        signs = np.random.default_rng(0).choice([-1.0, 1.0], (disputes.SUMS, len(values)))
        with np.errstate(all="ignore"):
            return {GRADIENT_SUMS: disputes.packed_sums((signs @ values).tolist())}

    return sums


def sample_batch(part: str, batch: Any, device: Device) -> Digests:
    """Like sample_data(), but a batch that is an object, such as a graph, contributes the tensors in its attributes."""
    views = [sample(tensor, 4 * MIN_SAMPLES) for tensor in islice(_tensors(batch, _first_parts), BATCH_TENSORS)]
    return _digests({part: _alike(views)}, device) if views else dict


def _data_views(data: Any, count: int) -> list[torch.Tensor]:
    return [sample(tensor, 4 * MIN_SAMPLES) for tensor in islice(_tensors(data, _first_items), count)]


def _digests(
    parts: Mapping[str, list[list[torch.Tensor]]],
    device: Device,
    inspect: Callable[[list[torch.Tensor]], None] | None = None,
) -> Digests:
    """Copy the views of each part now, and hash the copies later. `inspect` sees them then."""
    gathered = {part: _gather(groups) for part, groups in parts.items()}
    mark = device.mark()

    def digest(tensors: list[torch.Tensor]) -> int:
        tensors = _on_host(tensors, device, mark)
        if inspect is not None:
            inspect(tensors)
        return hash_of(bytes_of(tensor.cpu()) for tensor in tensors)

    return lambda: {part: digest(tensors) for part, tensors in gathered.items()}


def _on_host(tensors: list[torch.Tensor], device: Device, mark: Any) -> list[torch.Tensor]:
    if mark is None:
        return tensors
    copies = [torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu") for tensor in tensors]
    device.copy_to_host(copies, tensors, mark)
    return copies


def _sums(samples: list[torch.Tensor], device: Device, mark: Any) -> tuple[float, ...]:
    values = np.concatenate([tensor.cpu().double().numpy() for tensor in _on_host(samples, device, mark)])
    return tuple(np.bincount(np.arange(len(values)) % SUMS, values, SUMS).tolist())


def _memory_of(groups: list[list[torch.Tensor]]) -> list[list[Any]]:
    """The bytes of contiguous views, which are cheaper to read than tensors. Empty unless all are on the host.

    numpy() would not do, because it makes the storage unresizable.
    """
    spans = [[host_memory(view) for view in group if view.numel()] for group in groups]
    if not all(map(all, spans)):
        return []
    return [[(ctypes.c_char * size).from_address(address) for address, size in filter(None, group)] for group in spans]


def _views(state: Sequence[Entry], total: int) -> Samples:
    count = max(1, total // max(1, len(state)))
    views: Samples = defaultdict(list)
    for entry in sorted(state, key=lambda entry: (entry.name, entry.state)):
        views[WEIGHTS if entry.state == "weight" else OPTIMIZER_STATE] += windows(entry.tensor.detach(), count)
    return views


def _alike(views: list[torch.Tensor]) -> list[list[torch.Tensor]]:
    """The views, grouped by type and device."""
    alike: dict[tuple[torch.dtype, torch.device], list[torch.Tensor]] = defaultdict(list)
    for view in views:
        alike[view.dtype, view.device].append(view)
    return list(alike.values())


def _gather(groups: list[list[torch.Tensor]]) -> list[torch.Tensor]:
    """Copies of the views, with one kernel for each group."""
    kind = groups[0][0].device.type
    with torch.autocast(kind, enabled=False) if torch.is_autocast_enabled(kind) else nullcontext():
        return [torch.cat(group) for group in groups]


def _tensors(batch: Any, expand: Callable[[Any], Items]) -> Iterator[torch.Tensor]:
    """The plain tensors and numeric arrays at the beginning of a batch."""
    for one in instances_in([("", batch)], (torch.Tensor, np.ndarray), 3, expand):
        if type(one) is np.ndarray and one.dtype.kind in "biuf":
            yield torch.from_numpy(np.frombuffer(one.flat[: 4 * MIN_SAMPLES].tobytes(), np.uint8).copy())
        elif type(one) is torch.Tensor and one.dtype in DTYPES:
            is_dense = one.layout is torch.strided and not one.is_nested
            if is_dense and not one.is_meta:
                yield one.detach()


def _first_parts(thing: Any) -> Items:
    if is_of(thing, (dict, list, tuple, UserDict)):
        return _first_items(thing)
    return () if is_of(thing, (type, torch.nn.Module)) else _first_items(attributes_of(thing))


def _first_items(container: Any) -> Items:
    container = container.data if isinstance(container, UserDict) else container
    items = all_items(container)
    return islice(sorted(items, key=lambda pair: str(pair[0])) if is_of(container, dict) else items, BATCH_TENSORS)
