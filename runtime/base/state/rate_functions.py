"""The functions of a LambdaLR, which its state dict lacks. A checkpoint has the rate that they gave for the next step.

Invariant: a function is called only if its definition has changed, because it may read variables of the loop that are
not restored yet.
"""

import hashlib
import inspect
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import CodeType, FunctionType, MethodType
from typing import Any, Final

from torch.optim.lr_scheduler import LambdaLR, SequentialLR

from .inspection import declared

_DEPTH: Final = 5
"""How many functions and attributes may lead to a value, as in `lambda step: factor(step, config.schedule.length)`."""


def constants_of(scheduler: Any) -> dict[str, float]:
    """The numbers that a scheduler's functions refer to by name."""
    found = {name: value for function in _functions(scheduler) for name, value in _variables(function).items()}
    return {name: value for name, value in found.items() if type(value) in (int, float)}


def definition_of(schedulers: Iterable[Any]) -> str:
    """A digest of the functions' code, and of the plain values that they read. Empty if there are no functions."""
    functions = [function for scheduler in schedulers for function in _functions(scheduler)]
    texts = {ascii([*_definition(function, (), _DEPTH)]) for function in functions}
    return hashlib.sha256(ascii(sorted(texts)).encode()).hexdigest()[:12] if texts else ""


def recompute_rates(scheduler: Any) -> None:
    """Give each group the rate of its present function, unless something else has set the group's rate."""
    if isinstance(scheduler, SequentialLR):
        current = _inner(scheduler)[bisect_right(declared(scheduler, "_milestones"), scheduler.last_epoch)]
        recompute_rates(current)
        scheduler.load_state_dict(scheduler.state_dict() | {"_last_lr": current.get_last_lr()})
    elif getattr(type(scheduler), "get_lr", None) is LambdaLR.get_lr:
        rates = list(scheduler.get_last_lr())
        for index, group in enumerate(scheduler.optimizer.param_groups[: len(rates)]):
            if group["lr"] == rates[index]:
                rates[index] = scheduler.base_lrs[index] * scheduler.lr_lambdas[index](scheduler.last_epoch)
                group["lr"] = group["lr"].fill_(rates[index]) if hasattr(group["lr"], "fill_") else rates[index]
        scheduler.load_state_dict(scheduler.state_dict() | {"_last_lr": rates})
    else:
        for inner in _inner(scheduler):
            recompute_rates(inner)


def _inner(scheduler: Any) -> list[Any]:
    found = declared(scheduler, "_schedulers") or ()
    return [*(found.values() if isinstance(found, Mapping) else found)]


def _functions(scheduler: Any) -> list[Any]:
    inner = [function for held in _inner(scheduler) for function in _functions(held)]
    return [*inner, *(declared(scheduler, "lr_lambdas") or ())]


def _variables(function: Any) -> dict[str, Any]:
    if isinstance(function, partial):
        return function.keywords
    if inspect.isfunction(function):
        with suppress(ValueError):  # A variable of its closure is not assigned yet.
            variables = inspect.getclosurevars(function)
            return dict(sorted({**variables.globals, **variables.nonlocals}.items()))
    return {}


def _definition(value: Any, names: tuple[str, ...], depth: int) -> Iterator[object]:
    """`names` are the attributes and keys that the code mentions. No code of the script runs."""
    kind = type(value)
    if kind in (int, float, bool, str, bytes) or value is None:
        yield value
    elif kind in (list, tuple) and depth:
        for item in value[:64]:
            yield from _definition(item, names, depth - 1)
    elif depth:
        parts = _parts(value, names)
        names = (*names, *(name for part in parts if type(part) is CodeType for name in _mentioned(part)))
        for part in parts:
            yield from _definition(part, names, depth - 1)


def _mentioned(code: CodeType) -> list[str]:
    return [name for name in (*code.co_names, *code.co_consts) if type(name) is str]


def _parts(value: Any, names: tuple[str, ...]) -> list[Any]:
    if type(value) is CodeType:
        return [value.co_code, *value.co_names, *value.co_consts]
    if type(value) is partial:
        return [value.func, *value.args, *value.keywords.values()]
    if type(value) is MethodType:
        return [value.__self__, *_parts(value.__func__, names)]
    if type(value) is FunctionType:
        defaults = (*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
        return [value.__code__, *defaults, *_variables(value).values()]
    if issubclass(type(value), dict):
        return [dict.get(value, name) for name in names]
    # A property, such as Lightning's `hparams`, usually returns a private attribute of its name.
    return [inspect.getattr_static(value, prefix + name, None) for name in names for prefix in ("", "_")]
