"""ZeRO-2 and ZeRO-3: moves all replicas through the layers together, one microbatch each in a round.

    forward    gather 0 ▸ gather 1, free 0 ▸ gather 2, free 1             weights move only with ZeRO-3, and the
    backward   reduce 2, free 2, gather 1 ▸ reduce 1, free 1, ...         next layer's are always on their way

Invariant: a cursor visits every layer in order, whichever hooks fire, so all replicas launch the same collectives. One
without a microbatch in the last round only walks. Autograd runs its nodes in the reverse order of their creation, so
all later layers are finished when it first needs anything of an earlier one.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial

import torch

from holdfast.proto.errors import ConfigError

from ...base.torch_compat import saving_through
from ..comm.mailbox import Work
from .collectives import InPass
from .zero1 import Key, Shards


@dataclass(frozen=True, slots=True)
class _WeightView:
    """What autograd saves in place of a view of a gathered weight, which would keep that memory alive."""

    layer: int
    key: Key
    geometry: tuple[torch.Size, tuple[int, ...], int]


class LayerWalk:
    """One run of the executor. Every method may raise Fenced or PeerLost."""

    def __init__(self, shards: Shards, layers: int, running: InPass, reduce: Callable[[int], None] | None) -> None:
        """`reduce` takes the gradients of a layer. Without it, there are no backward passes."""
        self._shards, self._last, self._running, self._reduce = shards, layers - 1, running, reduce
        self._at, self._in_forward = -1, False
        self._needs: list[list[Key]] = [[] for _ in range(layers)]
        self._users: dict[Key, list[torch.Tensor]] = {}
        for key in shards.gathered if shards.stage == 3 else ():
            self._needs[key[0]].append(first := shards.same.get(key, key))
            self._users.setdefault(first, []).append(shards.weights[key])
        self._placeholders: dict[Key, torch.Tensor] = {}  # of the weights that are gathered
        self._addresses: dict[int, Key] = {}
        self._coming: tuple[Work, dict[Key, torch.Tensor]] | None = None
        self.before_leaving: Callable[[int], None] = lambda layer: None
        """Called with the cursor's layer before each move, which is -1 at the start of a round."""

    @contextmanager
    def running(self) -> Iterator[None]:
        """Leave neither weights nor gradients behind, however the run ends."""
        try:
            yield
        finally:
            self._free([*self._placeholders])
            self._coming = None
            for weight in self._shards.weights.values():
                weight.grad = None

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Wrap a forward pass."""
        self._in_forward = True
        with saving_through(self._pack, self._unpack) if self._users and self._reduce else nullcontext():
            yield
        self._in_forward = False

    def enter(self, layer: int, inputs: Iterable[torch.Tensor] = ()) -> None:
        """Prepare the forward pass of the next layer. `inputs` are all tensors that it or later layers get."""
        for tensor in inputs:
            if tensor.grad_fn is not None:
                tensor.register_hook(partial(self._descend, layer - 1))
        self.before_leaving(self._at)
        self._move(layer, layer + 1 if layer < self._last else layer)

    def reach(self, layer: int) -> bool:
        """In a backward pass, finish the layers after this one. Returns whether the cursor is then at `layer`."""
        if not self._in_forward:
            self._descend(layer)
        return self._at == layer

    def end_round(self) -> None:
        """Visit the layers that this round's microbatch has not, which are all of them if there is none."""
        for layer in range(self._last + 1) if self._at < 0 else ():
            self.enter(layer)
        self._descend(-1)
        self._at = -1

    def _descend(self, layer: int, gradient: object = None) -> None:
        while self._reduce is not None and self._at > layer:
            if self._in_forward:
                raise ConfigError(
                    f"the forward pass computes a gradient in layer {self._at}, as for a gradient penalty, which "
                    f"ZeRO-{self._shards.stage} cannot tell from the backward pass: use zero=1"
                )
            self.before_leaving(self._at)
            self._reduce(self._at)
            self._move(self._at - 1, self._at - 2)

    def _move(self, layer: int, following: int) -> None:
        """Tied weights stay, and so do the last two layers at the turn and the first one between two rounds."""
        self._at = layer
        if layer < 0 or not self._users:
            return
        with torch._C.DisableTorchFunction(), torch.no_grad():
            staying = {*self._needs[layer], *(self._needs[layer - 1] if following == layer else ())}
            self._free([key for key in self._placeholders if key not in staying and len(self._users[key]) == 1])
            torch.clear_autocast_cache()
            if (coming := self._coming or self._fetch(layer)) is not None:
                self._running.wait(coming[0], "gather")
                for key, complete in coming[1].items():
                    self._placeholders[key], self._addresses[complete.data_ptr()] = self._users[key][0].data, key
                    for weight in self._users[key]:
                        weight.data = complete
            self._coming = self._fetch(following) if following >= 0 else None

    def _fetch(self, layer: int) -> tuple[Work, dict[Key, torch.Tensor]] | None:
        missing = [key for key in self._needs[layer] if key not in self._placeholders]
        return self._shards.fetch(self._running.group, missing) if missing else None

    def _free(self, keys: list[Key]) -> None:
        for key in keys:
            placeholder = self._placeholders.pop(key)
            for weight in self._users[key]:
                weight.data = placeholder
        self._addresses = {address: key for address, key in self._addresses.items() if key in self._placeholders}

    def _pack(self, tensor: torch.Tensor) -> _WeightView | tuple[torch.Tensor, int]:
        with torch._C.DisableTorchFunction():
            if tensor.layout is torch.strided and tensor.numel():
                offset = int(tensor.storage_offset())
                key = self._addresses.get(tensor.data_ptr() - offset * tensor.itemsize)
                if key is not None and key in self._needs[self._at] and tensor.dtype == self._users[key][0].dtype:
                    return _WeightView(self._at, key, (tensor.shape, tensor.stride(), offset))
            return tensor.detach(), tensor._version

    def _unpack(self, saved: _WeightView | tuple[torch.Tensor, int]) -> torch.Tensor:
        if isinstance(saved, _WeightView):
            self._descend(saved.layer)
            return self._users[saved.key][0].detach().as_strided(*saved.geometry)
        if saved[0]._version != saved[1]:  # With hooks, autograd does not check this itself.
            raise RuntimeError("a tensor that the backward pass needs has been modified by an in-place operation")
        return saved[0]
