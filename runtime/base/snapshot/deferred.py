"""A committed step that has no snapshot yet: references to what lasts until the next update, and copies of the rest."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

import torch

from holdfast.ckpt.memory import metadata as blob

from ..device.backend import Device
from ..state.owner import Entry, StateOwner, mark_of
from .replica_shards import LiveState
from .state_samples import RotatingSampler, Sample

DEFERRED_BYTES: Final = 16 << 20
"""The most that is copied in a step without a snapshot."""
_NOTHING: Final = blob.Constant({})


@dataclass(frozen=True, slots=True)
class Listing:
    """The entries of a state. It is valid for as long as those that last are the same tensors."""

    entries: list[Entry]
    lasting: list[Entry]
    early: list[Entry]

    @staticmethod
    def of(entries: Iterable[Entry], lasting: Collection[str] = ()) -> Listing:
        """`lasting` names early entries that are not known to change between a commit and the next update."""
        stored = [entry for entry in entries if not entry.shared]
        early = [entry for entry in stored if entry.early and entry.name not in lasting]
        return Listing(stored, [entry for entry in stored if not entry.early or entry.name in lasting], early)


@dataclass(slots=True, kw_only=True)
class DeferredSnapshot:
    """One rank's state after `step`. Only its creator changes the fields."""

    step: int
    plan: bytes
    peers: tuple[int, ...]
    replicas: tuple[int, ...]
    entries: list[Entry]
    copies: list[Entry]
    """They take the place of the `entries` with their names."""
    extra: list[Entry]
    """The metadata's tensors. Those marked as early are copies."""
    metadata: list[Any]
    """Encoded dictionaries with distinct keys, which may be or contain constants."""
    sample: Sample
    mark: Any
    changed: Callable[[], Collection[str]] = tuple
    """Returns what the owner knows to have changed since the commit."""
    audited: int = 0
    """A digest of all weights from an earlier step, if the replicas may differ."""

    def live(self) -> LiveState:
        """Describe the state for a snapshot (any thread)."""
        copies = {(entry.name, entry.state): entry.tensor for entry in self.copies}
        entries = [
            replace(e, tensor=copies[e.name, e.state]) if (e.name, e.state) in copies else e for e in self.entries
        ]
        metadata = blob.merged(self.metadata)
        return LiveState(self.step, entries, metadata, self.extra, self.peers, self.plan, self.mark, self._changed)

    def _changed(self) -> Collection[str]:
        return self.changed() or (["a weight or its optimizer state"] if self.sample.has_changed() else [])


class Deferrer:
    """Creates the deferred states of one rank. Main thread only."""

    def __init__(self, owner: StateOwner, device: Device) -> None:
        self._owner = owner
        self._device = device
        self._sampler = RotatingSampler(device)

    def take(
        self,
        step: int,
        listing: Listing,
        metadata: Mapping[str, Any],
        *,
        constant: blob.Constant = _NOTHING,
        lasts: Callable[[Sequence[tuple[str, torch.Tensor]]], Collection[str]] = lambda tensors: (),
        thorough: bool = True,
        compare_all: bool = True,
        bytes_max: int = DEFERRED_BYTES,
    ) -> DeferredSnapshot | None:
        """Defer the owner's state, unless that would copy too much.

        Args:
            step: The step that has been committed.
            listing: The owner's entries.
            metadata: Its metadata.
            constant: More of its metadata, which was encoded before.
            lasts: Chooses the tensors of the metadata that need no copy.
            thorough: Whether to sample all tensors, and not only those that the replicas compare.
            compare_all: Whether the replicas compare samples of all tensors.
            bytes_max: The most that may be copied.
        """
        owner = self._owner
        coded, tensors = blob.encode(metadata, is_tensor=torch.is_tensor)
        lasting = lasts(tensors)
        copied = [entry.tensor for entry in listing.early] + [tensor for path, tensor in tensors if path not in lasting]
        if sum([tensor.nbytes for tensor in copied]) > bytes_max:
            return None
        extra = [
            Entry(path, "extra", tensor.detach()) if path in lasting else self._copy(path, "extra", tensor)
            for path, tensor in tensors
        ]
        sampled = listing.lasting + [entry for entry in extra if not entry.early] if lasting else listing.lasting
        return DeferredSnapshot(
            step=step,
            plan=mark_of(owner),
            peers=owner.peers(),
            replicas=owner.replicas(),
            entries=listing.entries,
            copies=[self._copy(entry.name, entry.state, entry.tensor) for entry in listing.early],
            extra=extra,
            metadata=[constant, coded],
            sample=self._sampler.take(sampled, step, thorough=thorough, compare_all=compare_all or bool(lasting)),
            mark=self._device.mark(),
        )

    def _copy(self, name: str, state: str, tensor: torch.Tensor) -> Entry:
        tensor = tensor.detach() if tensor.requires_grad else tensor
        if tensor.device not in self._device.devices:  # No mark covers that device.
            tensor = tensor.cpu()
        return Entry(name, state, tensor.clone(memory_format=torch.contiguous_format), True)
