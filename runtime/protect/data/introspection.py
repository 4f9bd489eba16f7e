"""Decides how protect() can resume a user's loader, and whether that is exact. Nothing here reads from it."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

from torch.utils.data import DataLoader, IterableDataset, Sampler

from holdfast.proto.errors import ConfigError

from ...base.data.generators import KINDS, of_process
from ...base.data.hugging_face import loses_samples
from ...base.data.loaders import (
    has_state,
    has_torchs_iterator,
    is_map_style,
    is_plain_loader,
    items_of,
    layers,
    name_of,
    nested,
    of_torch,
    parts_of,
)
from ...base.data.stream import CPU
from ...base.state.inspection import attributes_of

OBJECTS_MAX: Final = 5000


@dataclass(frozen=True, slots=True)
class DataDoubt:
    """Why the batches after a restart may differ from those of an uninterrupted run."""

    reason: str = ""
    """Empty if they cannot differ."""
    verifiable: bool = False
    """Whether an identical recomputed batch settles the doubt. It does not for a lost generator, which may change only
    one sample in a thousand."""
    watch: Callable[[Callable[[], None]], None] | None = None
    """Set if the loader checks its batches itself. It takes a function to call if the doubt turns out to apply."""


def epoch_receivers(loader: Any) -> list[Any]:
    """The wrappers, samplers and datasets that have set_epoch(), each once."""
    found = [one for layer in layers(loader) for one in (*nested(layer), getattr(layer, "dataset", None))]
    found += [_FabricEpoch(one) for one in layers(loader) if is_fabrics(one, "_FabricDataLoader")]
    # A wrapper such as DeepSpeed's creates its DataLoader only when it is read, but holds the sampler from the start.
    found += [part for _, part in parts_of(loader) if isinstance(part, Sampler)]
    return list({id(one): one for one in found if callable(getattr(one, "set_epoch", None))}.values())


def is_deepspeeds_own(loader: Any, sampler: Any) -> bool:
    """Whether this is the sampler of DeepSpeed's loader, which has the same order in every epoch."""
    return type(loader).__module__.startswith("deepspeed.") and sampler is getattr(loader, "data_sampler", None)


def is_fabrics(thing: Any, name: str) -> bool:
    """isinstance() for one of Lightning Fabric's wrappers, from either of its packages."""
    return any(kind.__name__ == name and kind.__module__.endswith("fabric.wrappers") for kind in type(thing).__mro__)


@dataclass(frozen=True, slots=True)
class _FabricEpoch:
    """Fabric's loader overrides the sampler's epoch with its own count of `iter()` calls, which a restart resets."""

    loader: Any

    def set_epoch(self, epoch: int) -> None:
        self.loader._num_iter_calls = epoch


def wrapped_samplers(sampler: Any) -> list[Any]:
    """The user's samplers that Lightning divides among the ranks. Its wrapper holds them as if they were a dataset."""
    source: Any = attributes_of(sampler).get("dataset")
    if name_of(source) != "_DatasetSamplerWrapper" or not type(source).__module__.startswith("lightning"):
        return []
    return nested(source._sampler)


def own_generators(loader: Any) -> dict[str, Any]:
    """The random generators that are attributes of the loader, its wrappers or its samplers, each once, by name."""
    found, seen = {}, set(map(id, of_process(CPU).values()))
    holders = [one for layer in layers(loader) for one in nested(layer)]
    for number, holder in enumerate([*holders, *wrapped_samplers(holders[-1])]):
        for name, value in parts_of(holder):
            if isinstance(value, KINDS) and not isinstance(value, random.SystemRandom) and id(value) not in seen:
                seen.add(id(value))
                found[f"{number}{name}"] = value
    return found


def has_history(loader: DataLoader[Any]) -> bool:
    """Whether the order may depend on earlier epochs: a custom sampler without set_epoch() may count them itself."""
    samplers = nested(items_of(loader))
    samplers = wrapped_samplers(samplers[-1]) or samplers  # The wrapper has set_epoch(), whatever it wraps.
    return not all(map(of_torch, samplers)) and not any(hasattr(one, "set_epoch") for one in samplers)


def check(loader: Any) -> None:
    """Raise ConfigError if `loader` is empty or not iterable."""
    if not hasattr(loader, "__iter__") and not hasattr(loader, "__getitem__"):
        raise ConfigError(f"the loader must be a DataLoader or another iterable, got {name_of(loader)}")
    if isinstance(getattr(loader, "dataset", None), IterableDataset):
        return  # Its length is only an estimate, which torch would then check.
    with suppress(TypeError, NotImplementedError):
        if len(loader) == 0:
            raise ConfigError(
                f"the {name_of(loader)} yields no batches: it is empty, or drop_last discards its only batch"
            )


def has_indices(loader: Any) -> bool:
    """Whether the samples of each batch are known without loading it."""
    return is_plain_loader(loader) and is_map_style(loader) and not has_state(loader)


def needs_stand_in(loader: Any) -> bool:
    """Whether it has persistent workers that a StandIn can replace. A subclass may wrap torch's __iter__()."""
    if not is_map_style(loader) or not loader.persistent_workers or has_state(loader):
        return False
    # A stand-in calls the dataset's set_epoch() in the workers, which a subclass may do in its own way.
    return is_plain_loader(loader) or (has_torchs_iterator(loader) and not hasattr(loader.dataset, "set_epoch"))


def unseen(loader: DataLoader[Any], wrappers: Sequence[Any] = ()) -> str:
    """Describe an unprotected random generator in the dataset, its transforms, the collator or a wrapper; or ""."""
    resets, collator = "is a random generator that is not protected, and resets at a restart", loader.collate_fn
    if (named := dict(parts_of(collator))).get(".seed") is not None and named.get(".generator", "") is None:
        return f"{name_of(collator)}.generator {resets}"  # The collators of transformers create it lazily.
    kept = [*of_process(CPU).values(), *own_generators(loader).values(), *nested(loader)]
    roots = [(name_of(one) + name, part) for one in wrappers for name, part in parts_of(one)]
    kept += [*wrappers, *(generator for wrapper in wrappers for generator in own_generators(wrapper).values())]
    if keeps_reading_generators(loader):
        kept += reading_generators(loader.dataset, collator).values()
    found = _generators_in([("", loader.dataset), ("", collator), *roots], kept)
    return next((f"{name} {resets}" for name, _ in found), "")


def keeps_reading_generators(loader: Any) -> bool:
    """Whether only the reads of persistent workers advance the generators in its dataset and collator."""
    return needs_stand_in(loader) and not hasattr(loader.dataset, "set_epoch")


def reading_generators(dataset: Any, collator: Any) -> dict[str, Any]:
    """The generators in a dataset and a collator, by name. A persistent worker's copies of them are snapshotted."""
    found = enumerate(_generators_in([("", dataset), ("", collator)], list(of_process(CPU).values())))
    return {f"{number} {name}": value for number, (name, value) in found if not isinstance(value, random.SystemRandom)}


def _generators_in(roots: Sequence[tuple[str, Any]], without: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    seen = set(map(id, without))
    queue = deque(roots)
    while queue and len(seen) < OBJECTS_MAX:
        name, thing = queue.popleft()
        if id(thing) not in seen:
            seen.add(id(thing))
            if isinstance(thing, KINDS):
                yield name, thing
                continue
            owner = name if type(thing) in (list, tuple, dict) else name_of(thing)
            queue += ((owner + key, value) for key, value in parts_of(thing))


def keeper_of(loader: Any) -> Any:
    """The object whose state_dict() has the loader's position: the loader, its streamed dataset, or None."""
    if loses_samples(loader):
        return None
    # Accelerate's loaders have both methods, which work if the loader that they wrap has them.
    if has_state(getattr(loader, "base_dataloader", loader)):
        return loader
    streams = is_plain_loader(loader) and loader.num_workers == 0 and has_state(loader.dataset)
    return loader.dataset if streams else None


def unsure(loader: Any, keeper: Any) -> DataDoubt:
    """Why a loader without indices may yield different batches after a restart."""
    if keeper is None:
        return DataDoubt(
            f"a {name_of(loader)} does not expose its exact position: the epoch is read again up to that point, "
            "which is exact only if the loader yields the same batches each time",
            verifiable=True,
        )
    if getattr(loader, "num_workers", None):
        return DataDoubt(
            f"the state of a {name_of(loader)} does not include the random generators of its worker processes"
        )
    for sampler in nested(loader)[1:]:
        if not of_torch(sampler) and not has_state(sampler):
            return DataDoubt(f"a {name_of(sampler)} has no state_dict: if it draws during an epoch, its order changes")
    return DataDoubt()
