"""Gives a job that starts over from step 0 the beginning of its first process, and checks that it has got it.

A repeated setup may compute something else than the first: one that finds its cache draws fewer random numbers, for
example. So the first process leaves its random generators, its smaller weights, and samples of all weights and data.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Final

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch.utils import _pytree as pytree

from holdfast.proto.errors import ConfigError
from holdfast.proto.trace import variable_name

from ...base.device import rng
from ...base.objects.walk import Place
from ...base.state.owner import MODEL_STATES, StateOwner
from ..search.digests import combined, magnitude, simple_digest
from . import script_draws

STORED_BYTES: Final = 128 << 20
"""Enough for the random part of most fine-tunes, such as a new head or an adapter."""
TOLERANCE: Final = 0.01
"""Nondeterministic kernels in a setup change the weights' magnitudes by far less than this fraction."""
REMEDY: Final = "Make the setup compute the same in every process, or run the job without --drill"


@dataclass(slots=True)
class _Samples:
    seed: int
    digest: str
    magnitudes: list[float]
    later: list[str] = field(default_factory=list)
    """The digests after each update of the drill."""


class LaunchStart:
    """One rank's record, in files that begin with `path`. A launch that began with a checkpoint has none.

    `search` finds the script's variables. `is_writable` means that the owner's entries are the only copies of the
    weights, so that they can be set directly.
    """

    def __init__(
        self,
        path: Path,
        owner: StateOwner,
        device: torch.device,
        search: Callable[[], list[Place]],
        *,
        is_writable: bool,
    ) -> None:
        self._search = search
        self._path = path
        self._owner = owner
        self._device = device
        self._is_writable = is_writable
        self._moments = 0
        self._has_drawn_otherwise = False
        self._first = _Samples(**json.loads(path.read_text())) if path.exists() else None
        self._is_first = self._first is None

    def _weights(self) -> dict[str, torch.Tensor]:
        entries = [entry for entry in self._owner.entries() if entry.state in MODEL_STATES and not entry.shared]
        entries.sort(key=lambda entry: (entry.frozen, entry.tensor.nbytes))
        return {f"{entry.state} {entry.name}": entry.tensor.detach() for entry in entries}

    def _samples(self) -> _Samples:
        weights = self._weights().values()
        digest = combined(simple_digest(weight, sampled=True) or "" for weight in weights)
        return _Samples(torch.initial_seed(), digest, list(map(magnitude, weights)))

    def _next_file(self) -> Path:
        self._moments += 1
        return self._path.with_suffix(f".{self._moments}")

    def _save(self, samples: _Samples) -> None:
        partial = self._path.with_suffix(".partial")
        with contextlib.suppress(OSError):  # The record of the pass then reports the full disk.
            partial.write_text(json.dumps(asdict(samples)))
            partial.replace(self._path)

    def record(self) -> None:
        """Call at fixed moments before step 1: once the rank has joined, and when its loop begins."""
        if not self._is_first:
            return
        self._first = self._samples()
        self._save(self._first)
        variables = self._search()
        draws = {"generators": self._generators(variables), "data": script_draws.data_digests(variables)}
        tensors = {}
        room = STORED_BYTES if self._is_writable and not self._moments else 0
        for name, weight in self._weights().items():
            if 0 < weight.nbytes <= room:
                room -= weight.nbytes
                tensors[name] = weight.to("cpu", copy=True).contiguous()
        with contextlib.suppress(OSError, SafetensorError, KeyError):  # The comparisons show if it is missed.
            save_file(tensors, self._next_file(), {"draws": json.dumps(draws), "seed": str(torch.initial_seed())})

    def _generators(self, variables: list[Place]) -> dict[str, Any]:
        leaves = pytree.tree_leaves(rng.capture(self._device))
        states = [leaf.tolist() if torch.is_tensor(leaf) else leaf for leaf in leaves]
        return {"global": states, "own": script_draws.generator_states(variables)}

    def _set_generators(self, variables: list[Place], states: dict[str, Any]) -> None:
        script_draws.set_generators(variables, states["own"])
        current, structure = pytree.tree_flatten(rng.capture(self._device))
        if len(current) == len(states["global"]):
            pairs = zip(current, states["global"], strict=True)
            leaves = [leaf.new_tensor(state) if torch.is_tensor(leaf) else state for leaf, state in pairs]
            rng.restore(pytree.tree_unflatten(leaves, structure), self._device)

    def record_update(self) -> None:
        """Call after each update of the drill."""
        if self._first is not None:
            self._first.later.append(self._samples().digest)
            self._save(self._first)

    def is_reproducible(self) -> bool:
        """Before a restore: whether the setup has built the first weights, or has loaded those of the drill's steps."""
        return self._first is None or self._samples().digest in (self._first.digest, *self._first.later)

    def repeat(self, *, is_final: bool) -> list[str]:
        """Call at the moments of record().

        Returns:
            The variables whose data differs, if the state is final and the setup has drawn other random numbers.

        Raises:
            ConfigError: The weights are final and clearly differ.
        """
        if (first := self._first) is None:
            return []
        redrawn: list[str] = []
        with contextlib.suppress(OSError, SafetensorError):
            redrawn = self._load(self._next_file())
        now = self._samples()
        distance = sum(abs(ours - theirs) for ours, theirs in zip(first.magnitudes, now.magnitudes, strict=False))
        if is_final and first.seed == now.seed and distance > TOLERANCE * sum(first.magnitudes):
            raise ConfigError(f"after the drill, the script has built other initial weights than at first. {REMEDY}")
        return redrawn if is_final else []

    def _load(self, path: Path) -> list[str]:
        with safe_open(path, "pt") as file:
            if file.metadata()["seed"] != str(torch.initial_seed()):  # The script wants each start to be different.
                return []
            draws = json.loads(file.metadata()["draws"])
            stored = set(file.keys())
            for name, weight in self._weights().items():
                if name in stored and simple_digest(earlier := file.get_tensor(name)) != simple_digest(weight):
                    weight.copy_(earlier)
        variables = self._search()
        if self._generators(variables) != draws["generators"]:
            self._has_drawn_otherwise = True
            self._set_generators(variables, draws["generators"])
        if not self._has_drawn_otherwise:
            return []
        data = script_draws.data_digests(variables)
        return [variable_name(key) for key, digest in data.items() if draws["data"].get(key, digest) != digest]

    def repeats_first_update(self) -> bool:
        """After that update: whether it has had the same result as before the drill, if the seed is the same."""
        now = self._samples()
        return self._first is None or self._first.seed != now.seed or now.digest in self._first.later
