"""Decides how protect() can resume a user's loader, and whether that is exact. Nothing here reads from it.

A wrapper that carries shuffled data between epochs is not recognized. Only the comparison of the next batch finds it.
"""

import io
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any, Final

import numpy as np
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset, Sampler, SequentialSampler

from holdfast.proto.errors import ConfigError

from ...base.data.generators import CPU, of_process
from ...base.data.hugging_face import loses_samples
from ...base.data.loaders import (
    has_set_epoch,
    has_state,
    has_torchs_iterator,
    is_map_style,
    is_plain_loader,
    items_of,
    layers,
    length_of,
    name_of,
    nested,
    of_torch,
    offered,
    parts_of,
)
from ...base.objects.ownership import Program, packages_of
from ...base.objects.parts import has_method
from ...base.objects.walk import SCALARS, Place, Walk
from ...base.state.inspection import CONTAINERS, attributes_of, is_of
from ...base.state.plain_data import GENERATORS, is_generator

OBJECTS_MAX: Final = 5000
HOLDERS_MAX: Final = 256
SAMPLERS: Final = "sampler"
"""The beginning of the names of the samplers and their parts."""


@dataclass(frozen=True, slots=True)
class DataDoubt:
    """Why the batches after a restart may differ from those of an uninterrupted run."""

    reason: str = ""
    """Empty if they cannot differ."""
    verifiable: bool = False
    """Whether an identical recomputed batch rules a difference out. A lost generator may change only one sample in a
    thousand, so the job warns of it at the start. In either case, only a comparison can stop the job."""
    watch: Callable[[Callable[[], None]], None] | None = None
    """Set if the loader checks its batches itself. It takes a function to call if the doubt turns out to apply."""
    lost: tuple[str, ...] = ()
    """Set if the only reason is that these attributes start over. A recovery names them like any lost variable."""
    known: tuple[str, ...] = ()
    """Those that are no caches. They stop a new launch, which has no step to compare."""


def epoch_receivers(loader: Any) -> list[Any]:
    """The wrappers, samplers and datasets that have set_epoch(), each once."""
    found = [one for layer in layers(loader) for one in (*nested(layer), offered(layer, "dataset"))]
    found += [_FabricEpoch(one) for one in layers(loader) if is_fabrics(one, "_FabricDataLoader")]
    # A wrapper such as DeepSpeed's creates its DataLoader only when it is read, but holds the sampler from the start.
    found += [part for _, part in parts_of(loader) if is_of(part, Sampler)]
    return list({id(one): one for one in found if has_set_epoch(one)}.values())


def is_deepspeeds_own(loader: Any, sampler: Any) -> bool:
    """Whether this is the sampler of DeepSpeed's loader, which has the same order in every epoch."""
    return type(loader).__module__.startswith("deepspeed.") and sampler is offered(loader, "data_sampler")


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
            if is_generator(value) and id(value) not in seen:
                seen.add(id(value))
                found[f"{number}{name}"] = value
    return found


def samplers_of(loader: Any) -> list[Any]:
    """The samplers that decide a DataLoader's order, outermost first."""
    samplers = nested(items_of(loader))
    return [*samplers, *wrapped_samplers(samplers[-1])] if samplers else []


def has_fixed_order(sampler: Any) -> bool:
    """Whether the order of an epoch, before any sharding, follows from the sampler's seed and the epoch alone."""
    return type(sampler) in (DistributedSampler, SequentialSampler) or is_accelerates(sampler, "SeedableRandomSampler")


def is_accelerates(sampler: Any, name: str) -> bool:
    """Whether it has exactly that class of Accelerate, which this does not import."""
    return name_of(sampler) == name and type(sampler).__module__.startswith("accelerate.")


def has_history(loader: DataLoader[Any]) -> bool:
    """Whether the earlier epochs are repeated, for a history that the samplers' attributes (dataset_state.py) may lack.

    That takes time, so with set_epoch() it is done only if a sampler holds an iterator. Its attributes are restored and
    its indices are compared in either case.
    """
    samplers = nested(items_of(loader))
    samplers = wrapped_samplers(samplers[-1]) or samplers  # The wrapper has set_epoch(), whatever it wraps.
    samplers = list(takewhile(lambda sampler: not has_state(sampler), samplers))  # A declared state is the history.
    if any(is_hidden_position(part) for sampler in samplers for part in attributes_of(sampler).values()):
        return not all(map(of_torch, samplers))
    return not all(map(of_torch, samplers)) and not any(has_set_epoch(one) for one in samplers)


def is_hidden_position(value: object) -> bool:
    """Whether it is an iterator, which advances without a change that could be seen or stored."""
    return has_method(value, "__next__") and not is_of(value, io.IOBase)


def is_endless(loader: Any) -> bool:
    """Whether it is a DataLoader's subclass that cuts its epochs from one iterator, over a sampler without an end."""
    if not is_map_style(loader) or is_plain_loader(loader) or has_state(loader):
        return False
    has_iterator = any(is_hidden_position(part) for name, part in attributes_of(loader).items() if name != "_iterator")
    return has_iterator and length_of(loader) is not None and length_of(items_of(loader)) is None


def is_handle(value: object) -> bool:
    """Whether it is a library's object, such as an open file, which each process creates for itself."""
    is_data = type(value).__module__.partition(".")[0] in ("builtins", "collections", "numpy", "torch")
    is_data &= not is_of(value, np.memmap)
    return not is_data and not is_hidden_position(value) and not Program().owns(value)


@dataclass(frozen=True, slots=True)
class DatasetObjects:
    """The objects that make a loader's batches, by labels such as "dataset.transform" and "sampler 0"."""

    holders: dict[str, object]
    """Those whose attributes are state."""
    generators: dict[str, object]
    """The random generators that are not attributes of a holder."""
    elsewhere: frozenset[int]
    """The id() of each generator that rng_log.py restores."""

    def without(self, is_left_out: Callable[[str], bool]) -> DatasetObjects:
        """The objects that are left. The function gets a name within each one."""
        holders = {label: holder for label, holder in self.holders.items() if not is_left_out(f"{label}.")}
        generators = {label: generator for label, generator in self.generators.items() if not is_left_out(label)}
        return DatasetObjects(holders, generators, self.elsewhere)

    def holder_of(self, name: str) -> object:
        """The holder of the attribute or the declared state with that name, or None."""
        return self.holders.get(name.rpartition(".")[0])

    def title(self, name: str) -> str:
        """What messages call that attribute or state."""
        holder = self.holder_of(name)
        return name if holder is None else f"{name_of(holder)}.{name.rpartition('.')[2]}"

    def titles(self, names: Iterable[str]) -> list[str]:
        """Each title once, in a fixed order."""
        return list(dict.fromkeys(map(self.title, sorted(names))))


def dataset_objects(
    dataset: object, collator: object, samplers: Sequence[object] = (), logged: Sequence[object] = ()
) -> DatasetObjects:
    """Find the objects that the arguments lead to. `logged` are generators that are restored otherwise."""
    elsewhere = [*of_process(CPU).values(), *logged]
    found = DatasetObjects({}, {}, frozenset(map(id, elsewhere)))
    # Lightning's wrapper refills its list of indices whenever it is read.
    caches = [sampler.dataset for sampler in samplers if wrapped_samplers(sampler)]  # type: ignore[attr-defined]
    seen = {*found.elsewhere, *map(id, caches)}
    # A worker has no samplers, and must arrive at the same names for the rest.
    for roots in (
        [("dataset", dataset), ("collator", collator)],
        [(f"{SAMPLERS} {number}", sampler) for number, sampler in enumerate(samplers)],
    ):
        packages = frozenset[str]().union(*(packages_of(type(root)) for _, root in roots))
        program = Program(packages - {"datasets"})  # The tables behind its datasets are not state.
        for place in _places(roots, seen):
            label = place.name
            thing = place.value
            is_root = any(thing is root for _, root in roots)
            if is_of(thing, GENERATORS):
                if label.rpartition(".")[0] not in found.holders or label.endswith("]"):
                    found.generators[label] = thing
            elif len(found.holders) < HOLDERS_MAX and _is_holder(thing, program, is_root=is_root):
                found.holders[label] = thing
    for label in [label for label, generator in found.generators.items() if is_of(generator, random.SystemRandom)]:
        del found.generators[label]
    return found


def _is_holder(thing: object, program: Program, *, is_root: bool) -> bool:
    """Other libraries' objects, such as clients and tokenizers, describe the process that they are in."""
    if is_of(thing, type) or type(thing).__module__ == "builtins" or _is_trained(thing):
        return False
    return is_root or is_of(thing, (Dataset, Sampler)) or program.owns(thing)


def _is_trained(thing: object) -> bool:
    """Whether it is a model or a trainer, which a dataset or collator may refer to and which is restored otherwise."""
    if is_of(thing, nn.Module):
        return next(nn.Module.parameters(thing), None) is not None  # type: ignore[arg-type]
    return any(kind.__name__ == "Trainer" for kind in type(thing).__mro__)


def check(loader: Any) -> None:
    """Raise ConfigError if `loader` is empty or not iterable."""
    if not hasattr(loader, "__iter__") and not hasattr(loader, "__getitem__"):
        raise ConfigError(f"the loader must be a DataLoader or another iterable, got {name_of(loader)}")
    if is_of(offered(loader, "dataset"), IterableDataset):
        return  # Its length is only an estimate, which torch would then check.
    if length_of(loader) == 0:
        raise ConfigError(f"the {name_of(loader)} yields no batches: it is empty, or drop_last discards its only batch")


def has_indices(loader: Any) -> bool:
    """Whether the samples of each batch are known without loading it."""
    return is_plain_loader(loader) and is_map_style(loader) and not has_state(loader)


def needs_stand_in(loader: Any) -> bool:
    """Whether it has persistent workers that a StandIn can replace. A subclass may wrap torch's __iter__()."""
    if not is_map_style(loader) or not loader.persistent_workers or has_state(loader):
        return False
    # A stand-in calls the dataset's set_epoch() in the workers, which a subclass may do in its own way.
    return is_plain_loader(loader) or (has_torchs_iterator(loader) and not has_set_epoch(loader.dataset))


def unseen(loader: DataLoader[Any], wrappers: Sequence[Any] = (), *, has_dataset_state: bool = False) -> str:
    """Describe an unprotected random generator in the dataset, its transforms, the collator or a wrapper; or "".

    `has_dataset_state` is false for a position of an earlier release, which lacks the dataset and the collator.
    """
    resets = "is a random generator that is not protected, and resets at a restart"
    collator = loader.collate_fn
    named = dict(parts_of(collator))
    if not has_dataset_state and named.get(".seed") is not None and named.get(".generator", "") is None:
        return f"{name_of(collator)}.generator {resets}"  # The collators of transformers create it lazily.
    kept = [*of_process(CPU).values(), *own_generators(loader).values(), *nested(loader)]
    roots = [(name_of(one) + name, part) for one in wrappers for name, part in parts_of(one)]
    kept += [*wrappers, *(generator for wrapper in wrappers for generator in own_generators(wrapper).values())]
    if has_dataset_state or keeps_reading_generators(loader):
        kept += reading_generators(loader.dataset, collator).values()
    found = _generators_in([("", loader.dataset), ("", collator), *roots], kept)
    return next((f"{name} {resets}" for name, _ in found), "")


def keeps_reading_generators(loader: Any) -> bool:
    """Whether only the reads of persistent workers advance the generators in its dataset and collator."""
    return needs_stand_in(loader) and not has_set_epoch(loader.dataset)


def reading_generators(dataset: Any, collator: Any) -> dict[str, Any]:
    """The generators in a dataset and a collator, by the names that earlier releases stored for workers."""
    found = enumerate(_generators_in([("", dataset), ("", collator)], list(of_process(CPU).values())))
    return {f"{number} {name}": value for number, (name, value) in found if not isinstance(value, random.SystemRandom)}


def _generators_in(roots: Sequence[tuple[str, Any]], without: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    places = _places(roots, set(map(id, without)), enters_models=True)
    return ((place.key, place.value) for place in places if is_of(place.value, GENERATORS))


def _places(roots: Sequence[tuple[str, Any]], seen: set[int], *, enters_models: bool = False) -> Iterator[Place]:
    """The objects that the roots lead to, nearest first. Adds them to `seen`. A place's key is its name in messages."""

    def below(place: Place) -> list[Place]:
        thing = place.value
        place.kind = "object"
        if id(thing) in seen or is_of(thing, GENERATORS) or (_is_trained(thing) and not enters_models):
            return []
        owner = place.key if type(thing) in CONTAINERS else name_of(thing)
        parts = [(key, part) for key, part in parts_of(thing) if not is_of(part, SCALARS)]
        return [Place(place.name + key, part, key=owner + key) for key, part in parts]

    for place in Walk(below).through([Place(name, root, key=name) for name, root in roots], OBJECTS_MAX):
        if id(place.value) not in seen:
            seen.add(id(place.value))
            yield place


def keeper_of(loader: Any) -> Any:
    """The object whose state_dict() has the loader's position: the loader, its streamed dataset, or None."""
    if loses_samples(loader):
        return None
    # Accelerate's loaders have both methods, which work if the loader that they wrap has them.
    if has_state(offered(loader, "base_dataloader", loader)):
        return loader
    streams = is_plain_loader(loader) and not is_map_style(loader) and loader.num_workers == 0
    return loader.dataset if streams and has_state(loader.dataset) else None


def unsure(loader: Any, keeper: Any) -> DataDoubt:
    """Why a loader without indices may yield different batches after a restart."""
    if keeper is None:
        return DataDoubt(
            f"a {name_of(loader)} does not expose its exact position: the epoch is read again up to that point, "
            "which is exact only if the loader yields the same batches each time",
            verifiable=True,
        )
    if offered(loader, "num_workers"):
        return DataDoubt(
            f"the state of a {name_of(loader)} does not include the random generators of its worker processes"
        )
    for sampler in nested(loader)[1:]:
        if not of_torch(sampler) and not has_state(sampler):
            return DataDoubt(f"a {name_of(sampler)} has no state_dict: if it draws during an epoch, its order changes")
    return DataDoubt()
