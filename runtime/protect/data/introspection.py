"""What can be learned about a user's loader without reading from it."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from types import MethodType, ModuleType
from typing import Any, Final

from torch.utils.data import DataLoader, IterableDataset

from holdfast.proto.errors import ConfigError

from ...data.sampler import items_of, nested, of_torch
from ...data.stream import CPU
from .rng_log import KINDS, of_process

READ_AGAIN: Final = (
    "does not tell its position: its epoch is read again up to there, and goes on as before if it gives the same each "
    "time"
)
"""The one doubt that an equal batch settles. A lost generator may change only one sample in a thousand."""
LOOKED_AT_MOST: Final = 5000
ITEMS_MOST: Final = 64
WRAPPERS_MAX: Final = 4


def layers(loader: Any) -> list[Any]:
    """`loader` and the wrappers inside it, down to the one DataLoader that they hold; else only `loader`."""
    is_accelerates = "base_dataloader" in getattr(loader, "__dict__", {})  # It claims to be a DataLoader.
    if type(loader) in (list, tuple, range) or (isinstance(loader, DataLoader) and not is_accelerates):
        return [loader]
    seen, paths = {id(loader)}, [[loader]]
    for _ in range(WRAPPERS_MAX):
        paths = [[*path, part] for path in paths for _, part in _parts(path[-1]) if _may_wrap(part)]
        paths = list({id(path[-1]): path for path in paths if id(path[-1]) not in seen}.values())
        seen.update(id(path[-1]) for path in paths)
        if found := [path for path in paths if issubclass(type(path[-1]), DataLoader)]:
            return found[0] if len(found) == 1 else [loader]
    return [loader]


def _may_wrap(thing: Any) -> bool:
    return hasattr(type(thing), "__iter__") and not isinstance(thing, (str, bytes))


def epoch_receivers(loader: Any) -> list[Any]:
    """The wrappers, samplers and datasets that have set_epoch(), each once."""
    found = [one for layer in layers(loader) for one in (*nested(layer), getattr(layer, "dataset", None))]
    return list({id(one): one for one in found if callable(getattr(one, "set_epoch", None))}.values())


def own_generators(loader: Any) -> dict[str, Any]:
    """The random generators that are attributes of the loader, its wrappers or its samplers, each once, by name."""
    found, seen = {}, set(map(id, of_process(CPU).values()))
    for number, holder in enumerate(one for layer in layers(loader) for one in nested(layer)):
        for name, value in _parts(holder):
            if isinstance(value, KINDS) and not isinstance(value, random.SystemRandom) and id(value) not in seen:
                seen.add(id(value))
                found[f"{number}{name}"] = value
    return found


def has_history(loader: DataLoader[Any]) -> bool:
    """Whether its order may depend on earlier epochs: a user's sampler without set_epoch() may count them itself."""
    samplers = nested(items_of(loader))
    return not all(map(of_torch, samplers)) and not any(hasattr(one, "set_epoch") for one in samplers)


def length_of(loader: Any) -> int | None:
    """Its length, if it has one."""
    if isinstance(loader, DataLoader) and isinstance(loader.dataset, IterableDataset):
        return None  # After len(), torch warns if the dataset gives more than it guessed.
    try:
        return len(loader)
    except (TypeError, NotImplementedError):
        return None


def check(loader: Any) -> None:
    """Raise ConfigError if `loader` cannot give batches."""
    if not hasattr(loader, "__iter__") and not hasattr(loader, "__getitem__"):
        raise ConfigError(f"batches come from a DataLoader or another iterable, not from {name_of(loader)}")
    if isinstance(getattr(loader, "dataset", None), IterableDataset):
        return  # torch would compare its length, which is a guess, with what it gives
    with suppress(TypeError, NotImplementedError):
        if len(loader) == 0:
            raise ConfigError(
                f"the {name_of(loader)} gives no batch: it is empty, or drops all it has as an incomplete one"
            )


def name_of(value: Any) -> str:
    """Of its class."""
    return type(value).__qualname__


def is_plain_loader(loader: Any) -> bool:
    """Whether it gives batches as torch's DataLoader does, and not in a way that a subclass has made up."""
    names = ("__iter__", "_get_iterator", "_index_sampler", "_auto_collation")
    return isinstance(loader, DataLoader) and all(getattr(type(loader), n) is getattr(DataLoader, n) for n in names)


def has_state(thing: Any) -> bool:
    """Whether it has state_dict() and load_state_dict()."""
    return callable(getattr(thing, "state_dict", None)) and callable(getattr(thing, "load_state_dict", None))


def has_indices(loader: Any) -> bool:
    """Whether the samples of each batch are known without loading it."""
    return is_plain_loader(loader) and not isinstance(loader.dataset, IterableDataset) and not has_state(loader)


def set_epoch(thing: Any, epoch: int) -> None:
    """Call its set_epoch(), if it has one."""
    if callable(method := getattr(thing, "set_epoch", None)):
        method(epoch)


def unseen(loader: DataLoader[Any], wrappers: Sequence[Any] = ()) -> str:
    """Names a random generator that only the dataset, its transforms, the collator or parts of wrappers know."""
    anew, collator = "is a random generator of its own, which begins anew with the process", loader.collate_fn
    if (named := dict(_parts(collator))).get(".seed") is not None and named.get(".generator", "") is None:
        return f"{name_of(collator)}.generator {anew}"  # those of transformers make it at their first batch
    kept = [*of_process(CPU).values(), *own_generators(loader).values(), *nested(loader)]
    roots = [(name_of(one) + name, part) for one in wrappers for name, part in _parts(one)]
    seen, queue = set(map(id, kept)), deque[tuple[str, Any]]([("", loader.dataset), ("", collator), *roots])
    seen.update(map(id, wrappers))
    seen.update(id(one) for wrapper in wrappers for one in own_generators(wrapper).values())
    while queue and len(seen) < LOOKED_AT_MOST:
        name, thing = queue.popleft()
        if id(thing) not in seen:
            seen.add(id(thing))
            if isinstance(thing, KINDS):
                return f"{name} {anew}"
            owner = name if type(thing) in (list, tuple, dict) else name_of(thing)
            queue += ((owner + key, value) for key, value in _parts(thing))
    return ""


def _parts(thing: Any) -> list[tuple[str, Any]]:
    """(".attribute" or "[key]", value) of what it holds. Its __getattr__ does not run; samples are left out."""
    if type(thing) in (list, tuple, dict):
        items = thing.items() if type(thing) is dict else enumerate(thing)
        return [(f"[{key!r}]", value) for key, value in items] if len(thing) <= ITEMS_MOST else []
    if isinstance(thing, MethodType):
        return [("", thing.__self__)]
    found = {"args": thing.args, "keywords": thing.keywords, "func": thing.func} if type(thing) is partial else {}
    with suppress(AttributeError):
        found |= {} if isinstance(thing, (type, ModuleType)) else object.__getattribute__(thing, "__dict__")
    return [(f".{name}", value) for name, value in found.items()]


def keeper_of(loader: Any) -> Any:
    """Who knows the loader's position: itself, or the dataset that it reads as it goes; or None."""
    # Accelerate's loaders have both methods, which work if the loader that they wrap has them.
    if has_state(getattr(loader, "base_dataloader", loader)):
        return loader
    streams = is_plain_loader(loader) and loader.num_workers == 0 and has_state(loader.dataset)
    return loader.dataset if streams else None


def unsure(loader: Any, keeper: Any) -> str:
    """Why a loader without indices may give other batches after a restart; or empty."""
    if keeper is None:
        return f"a {name_of(loader)} {READ_AGAIN}"
    if getattr(loader, "num_workers", None):
        return f"the state of a {name_of(loader)} does not hold the random generators of its worker processes"
    for sampler in nested(loader)[1:]:
        if not of_torch(sampler) and not has_state(sampler):
            return f"a {name_of(sampler)} has no state_dict: if it draws during an epoch, it gives another order"
    return ""
