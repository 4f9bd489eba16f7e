"""Inspects a user's loader and its samplers without reading from them, for both Trainer and protect()."""

import inspect
from enum import Enum
from functools import partial
from types import MethodType, ModuleType
from typing import Any, Final

from torch.utils.data import DataLoader, IterableDataset

from ..objects.parts import has_method, is_plain
from ..state.inspection import CONTAINERS, all_items, attributes_of, is_of
from .rebatching import Redealt, RestOfEpoch

END: Final = object()
ITEMS_MAX: Final = 64
WRAPPERS_MAX: Final = 4


def offered(thing: Any, name: str, default: Any = None) -> Any:
    """An optional part of the interface of loaders, such as `sampler`, which a wrapper may forward. Never raises."""
    try:
        return getattr(thing, name, default)
    except Exception:  # The script itself may never ask for it.
        return default


def is_map_style(loader: Any) -> bool:
    """Whether it is a DataLoader that reads its dataset by index."""
    return isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)


def items_of(loader: Any) -> Any:
    """The source of a loader's or sampler's items: its batch sampler, else its sampler, else None."""
    batches = offered(loader, "batch_sampler")
    return offered(loader, "sampler") if batches is None else batches


def nested(loader: Any) -> list[Any]:
    """A loader or sampler, followed by the chain of samplers that it reads from."""
    found: list[Any] = []
    while loader is not None and len(found) < ITEMS_MAX:  # A proxy may answer to every name.
        found.append(loader)
        loader = items_of(loader)
    return found


def of_torch(sampler: Any) -> bool:
    """Whether a sampler draws only from the generator passed to it, as torch's own samplers and plain lists do."""
    return type(sampler) in (list, tuple, range, RestOfEpoch, Redealt) or type(sampler).__module__.startswith(
        ("torch.utils.data", "torchdata.")
    )


def layers(loader: Any) -> list[Any]:
    """`loader` and the wrappers inside it, down to their single DataLoader. Just `loader` if there is no such chain."""
    is_accelerates = "base_dataloader" in attributes_of(loader)  # It claims to be a DataLoader.
    if type(loader) in (list, tuple, range) or (isinstance(loader, DataLoader) and not is_accelerates):
        return [loader]
    seen, paths = {id(loader)}, [[loader]]
    for _ in range(WRAPPERS_MAX):
        paths = [[*path, part] for path in paths for _, part in parts_of(path[-1]) if _may_wrap(part)]
        paths = list({id(path[-1]): path for path in paths if id(path[-1]) not in seen}.values())
        seen.update(id(path[-1]) for path in paths)
        if found := [path for path in paths if issubclass(type(path[-1]), DataLoader)]:
            return found[0] if len(found) == 1 else [loader]
    return [loader]


def iterables_in(loader: Any) -> list[Any]:
    """The loader and its dataset, and the iterables that they hold in attributes."""
    found = level = [loader]
    for _ in range(WRAPPERS_MAX):
        level = list({id(part): part for one in level for _, part in parts_of(one) if _may_wrap(part)}.values())
        found = found + level
    return found


def _may_wrap(thing: Any) -> bool:
    return has_method(thing, "__iter__") and not is_of(thing, (str, bytes))


def parts_of(thing: Any) -> list[tuple[str, Any]]:
    """(".attribute" or "[key]", value) for each part. Does not call __getattr__, and skips large containers."""
    if type(thing) in CONTAINERS:
        items = enumerate(all_items(thing, ITEMS_MAX))
        return [(f"[{key!r}]" if _has_plain_repr(key) else f"[#{number}]", value) for number, (key, value) in items]
    if type(thing) is MethodType:
        return [("", thing.__self__)]
    found = {"args": thing.args, "keywords": thing.keywords, "func": thing.func} if type(thing) is partial else {}
    found |= {} if is_of(thing, (type, ModuleType)) else attributes_of(thing)
    return [(f".{name}", value) for name, value in found.items()]


def _has_plain_repr(key: Any) -> bool:
    return is_plain(key) or is_of(key, Enum) or (type(key) is tuple and all(map(is_plain, key)))


def length_of(loader: Any) -> int | None:
    """Its length, if it has one."""
    if isinstance(loader, DataLoader) and not is_map_style(loader):
        return None  # After len(), torch warns if the dataset yields more than that estimate.
    try:
        return len(loader)
    except Exception:  # The script itself may never ask for it.
        return None


def name_of(value: Any) -> str:
    """The name of the value's class."""
    return type(value).__qualname__


def is_plain_loader(loader: Any) -> bool:
    """Whether it iterates exactly as torch's DataLoader does, without a subclass's overrides."""
    return has_torchs_iterator(loader) and type(loader).__iter__ is DataLoader.__iter__


def is_torchdatas(loader: Any) -> bool:
    """Whether it iterates as torchdata's StatefulDataLoader does."""
    return isinstance(loader, DataLoader) and type(loader).__iter__.__module__.startswith("torchdata.")


def has_torchs_iterator(loader: Any) -> bool:
    """Whether it is a DataLoader for which torch's __iter__() does what it does for its own class."""
    names = ("_get_iterator", "_index_sampler", "_auto_collation")
    return isinstance(loader, DataLoader) and all(
        getattr(type(loader), n, None) is getattr(DataLoader, n) for n in names
    )


def has_state(thing: Any) -> bool:
    """Whether it has state_dict() and load_state_dict()."""
    return callable(offered(thing, "state_dict")) and callable(offered(thing, "load_state_dict"))


def has_independent_rows(dataset: Any) -> bool:
    """Whether the script has declared that neither the stream's functions nor its collator keep state."""
    return inspect.getattr_static(dataset, "independent_rows", False) is True


def has_set_epoch(thing: Any) -> bool:
    """Whether it has set_epoch()."""
    return callable(offered(thing, "set_epoch"))


def set_epoch(thing: Any, epoch: int) -> None:
    """Call its set_epoch(), if it has one."""
    if has_set_epoch(thing):
        thing.set_epoch(epoch)
