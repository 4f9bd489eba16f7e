"""Tests whether an optimizer updates each element independently, by running it on complete and on sharded tensors.

    example   ── one optimizer over the complete tensors ─▶ weights, state ─┐
              ── one optimizer per shard ─────────────────▶ weights, state ─┴─ identical? ▶ names of sharded states

LAMB, Adafactor and Muon use statistics of entire tensors, and other optimizers use all tensors together. The
instructions for the last few elements of a tensor may also round differently (zero1_ranges.py). An optimizer's class
reveals none of this, so the trial uses its actual settings, on this machine and with its thread count. The example is
small and has odd sizes, but is large enough for torch to use several threads. The trial cannot detect behaviour that
starts only after many steps. Invariant: it does not advance the process's RNG state.
"""

from __future__ import annotations

import copy
import inspect
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, Final

import torch
from torch import nn

from holdfast.proto.errors import ConfigError

from .zero1_ranges import Range, shard_layer

Shapes = tuple[tuple[int, ...], ...]

SHAPES: Final[Shapes] = ((257, 301), (19, 29), (5,))
"""One shape large enough for threads, one split at odd multiples of GRAIN, and one that leaves most shards empty."""
HOLDERS: Final = 3
STEPS: Final = 8
"""Where rounding differs, it affects one element in a few hundred per step, and the example has 77,000 elements."""
SHAPES_AGAIN: Final[Shapes] = SHAPES[1:]
STEPS_AGAIN: Final = 2
"""A shorter trial for a replacement process: its predecessor ran the full trial, which would delay the recovery."""
_DIFFERS: Final = "gives different results on a shard than on the complete parameter"


def prove(optimizer: torch.optim.Optimizer, *, again: bool = False, masters: bool = False) -> frozenset[str]:
    """Run the trial, and return the names of the elementwise optimizer states. Raises ConfigError if it fails.

    `again` means that the optimizer has already passed on this machine, so a short trial to find the names is enough.
    With `masters`, the optimizer updates 16-bit parameters in float32.
    """
    found: frozenset[str] = frozenset()
    for group in optimizer.param_groups:
        kinds = {(torch.float32 if masters and p.itemsize == 2 else p.dtype, str(p.device)) for p in group["params"]}
        for kind in sorted(kinds, key=str):
            try:
                found |= _prove(optimizer, group, *kind, again=again)
            except (RuntimeError, ValueError, TypeError, LookupError, ArithmeticError, AttributeError) as error:
                what = f"cannot be tested on parameter shards: {' '.join(str(error).split())}"
                raise ConfigError(_line(optimizer, what)) from error
    return found


def stand_in(
    optimizer: torch.optim.Optimizer,
    parts: Mapping[int, tuple[nn.Parameter, Range]],
    elementwise: frozenset[str] | None = None,
) -> None:
    """Replace parameters, which `parts` identifies by id, with their shards in the groups and in any existing state.

    `elementwise` names the states to shard. By default, these are the states that have the parameter's shape.
    """
    for group in optimizer.param_groups:
        group["params"] = [parts[id(p)][0] if id(p) in parts else p for p in group["params"]]
    for whole in [p for p in optimizer.state if id(p) in parts]:
        part, (start, stop) = parts[id(whole)]
        kept = optimizer.state.pop(whole)
        for name, value in kept.items():
            cut = (
                value.shape == whole.shape
                if elementwise is None and torch.is_tensor(value)
                else name in (elementwise or ())
            )
            kept[name] = value.reshape(-1)[start:stop].clone() if cut else value
        optimizer.state[part] = kept


def _prove(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], dtype: torch.dtype, device: str, *, again: bool
) -> frozenset[str]:
    generator = torch.Generator().manual_seed(1)
    shapes = SHAPES_AGAIN if again else SHAPES

    def drawn() -> list[torch.Tensor]:
        return [torch.randn(shape, generator=generator).to(device, dtype) for shape in shapes]

    start = drawn()
    ranges = shard_layer([tensor.numel() for tensor in start], HOLDERS)
    wholes = [nn.Parameter(tensor.clone()) for tensor in start]
    whole = _like(optimizer, group, wholes)
    holders: list[tuple[torch.optim.Optimizer, list[nn.Parameter]]] = []
    for holder in range(HOLDERS):
        copies = [nn.Parameter(tensor.clone()) for tensor in start]
        own = [nn.Parameter(p.detach().view(-1)[slice(*r[holder])]) for p, r in zip(copies, ranges, strict=True)]
        made = _like(optimizer, group, copies)
        stand_in(made, {id(p): (o, r[holder]) for p, o, r in zip(copies, own, ranges, strict=True)})
        holders.append((made, own))
    for number in range(STEPS_AGAIN if again else STEPS):
        gradients = [tensor * _scale(group, number) for tensor in drawn()]
        _step(whole, wholes, gradients)
        for holder, (made, own) in enumerate(holders):
            parts = [g.view(-1)[slice(*r[holder])] for g, r in zip(gradients, ranges, strict=True)]
            _step(made, own, parts)
    return _compare(optimizer, (whole, wholes), holders)


def _scale(group: Mapping[str, Any], number: int) -> float:
    """Return a step's gradient scale. Rounding differences show best when an update is as large as the weight."""
    rate = abs(float(group.get("initial_lr", group.get("lr", 1.0))))
    return 1.0 if number % 2 else min(1.0 / max(rate, 1e-4), 1e4) * (0.03 if number % 4 else 1.0)


def _step(optimizer: torch.optim.Optimizer, parameters: Sequence[nn.Parameter], gradients: Sequence[Any]) -> None:
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient.clone()
    optimizer.step()


def _compare(
    optimizer: torch.optim.Optimizer,
    whole: tuple[torch.optim.Optimizer, list[nn.Parameter]],
    holders: Sequence[tuple[torch.optim.Optimizer, list[nn.Parameter]]],
) -> frozenset[str]:
    elementwise: set[str] = set()
    for index, parameter in enumerate(whole[1]):
        if not _equal(parameter.detach(), [own[index].detach() for _, own in holders]):
            raise ConfigError(_line(optimizer, _DIFFERS))
        kept = whole[0].state.get(parameter, {})
        of_parts = [made.state.get(own[index], {}) for made, own in holders]
        if any(part.keys() != kept.keys() for part in of_parts):
            raise ConfigError(_line(optimizer, "has different state keys for a shard and a complete parameter"))
        for name, value in kept.items():
            parts = [part[name] for part in of_parts]
            if torch.is_tensor(value) and value.shape == parameter.shape:
                elementwise.add(str(name))
                same = _equal(value, parts)
            else:
                same = all(_same(value, part) for part in parts)
            if not same:
                raise ConfigError(_line(optimizer, f"{_DIFFERS}, in its {name}"))
    for number, group in enumerate(whole[0].param_groups):
        for made, _ in holders:
            other = made.param_groups[number]
            if any(not _same(value, other.get(key)) for key, value in group.items() if key != "params"):
                raise ConfigError(_line(optimizer, f"{_DIFFERS}, in the settings of its groups"))
    return frozenset(elementwise)


def _equal(whole: torch.Tensor, parts: Sequence[torch.Tensor]) -> bool:
    """Whether the concatenated `parts` are bit-identical to `whole`."""
    return _same(whole.reshape(-1), torch.cat([part.reshape(-1) for part in parts]))


def _same(one: Any, other: Any) -> bool:
    if torch.is_tensor(one) and torch.is_tensor(other):
        bits = [value.reshape(-1).contiguous().view(torch.uint8) for value in (one, other)]
        return one.shape == other.shape and one.dtype == other.dtype and torch.equal(*bits)
    return bool(type(one) is type(other) and one == other)


def _like(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], parameters: list[nn.Parameter]
) -> torch.optim.Optimizer:
    """Create a new optimizer of the same class, with the settings of `group`."""
    kind: Any = type(optimizer)
    settings = {key: copy.deepcopy(value) for key, value in group.items() if key not in ("params", "param_names")}
    if "initial_lr" in settings:
        settings["lr"] = settings["initial_lr"]  # a schedule may start at 0, which would hide any difference
    taken = inspect.signature(kind).parameters
    try:
        made: torch.optim.Optimizer = kind(parameters, **{k: v for k, v in settings.items() if k in taken})
        made.param_groups[0].update({k: v for k, v in settings.items() if k not in taken})  # such as a mode flag
    except (RuntimeError, ValueError, TypeError, LookupError, ArithmeticError, AttributeError):
        # The constructor needs arguments that are not in the group, so copy the original's attributes instead.
        made = object.__new__(kind)
        made.__dict__.update(
            {k: v for k, v in optimizer.__dict__.items() if k not in ("step", "state", "param_groups")}
        )
        made.state = defaultdict(dict)
        made.param_groups = [{**settings, "params": parameters}]
    return made


def _line(optimizer: torch.optim.Optimizer, what: str) -> str:
    kind = f"{type(optimizer).__module__}.{type(optimizer).__qualname__}"
    return (
        f"ZeRO-1 shards parameters, but {kind} (torch with {torch.get_num_threads()} threads) {what}: "
        "choose an optimizer that updates each element independently, or train without zero= (--zero) and tensor slices"
    )
