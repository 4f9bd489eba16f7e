"""Calls a model on a microbatch and takes the loss from its output."""

import inspect
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from holdfast.proto.errors import ConfigError

from ...base.data.microbatch import TARGETS
from ...base.device.placement import upload
from ...base.state.inspection import declared
from .nested_tensors import replace_tensors


@dataclass(frozen=True, slots=True)
class Scored:
    """The last layer's results for one microbatch."""

    loss: Any
    """A scalar, or (sum, count)."""
    metrics: Any
    target: Any


class Objective:
    """The model with the user's loss and metrics."""

    def __init__(
        self, model: nn.Module, loss: Callable[[Any, Any], Any] | None, metrics: Callable[[Any, Any], Any] | None
    ) -> None:
        self._model, self._loss, self._metrics = model, loss, metrics
        taken = inspect.signature(model.forward).parameters
        self._named = set(taken)
        any_keyword = any(parameter.kind is parameter.VAR_KEYWORD for parameter in taken.values())
        # A transformers model fills a key-value cache by default, which training never reads. With a cache, it also
        # lets packed documents attend to each other.
        caches = declared(declared(model, "config"), "use_cache") is True
        self._defaults = {"use_cache": False} if caches and (any_keyword or "use_cache" in taken) else {}
        configs = (vars(module).get("config") for module in model.modules())
        caching = {id(config): config for config in configs if declared(config, "use_cache") is True}
        self._caching = [config for config in caching.values() if declared(config, "to_json_string")]

    def prepare(self, batch: tuple[Any, Any], device: torch.device) -> Callable[[], Scored]:
        """Return a function that runs a copy of `batch`: a model may modify its input, and a step may be repeated."""
        inputs, target = batch
        inputs, target = replace_tensors(
            (dict(inputs) if isinstance(inputs, Mapping) else inputs, target),
            lambda tensor: upload(tensor, device),
            in_place=False,
        )
        args: tuple[Any, ...] = tuple(inputs) if isinstance(inputs, (tuple, list)) else (inputs,)
        kwargs = dict(self._defaults)
        if isinstance(inputs, dict):
            hidden = set() if self._loss is None or target is not None else {*TARGETS} - self._named
            args, kwargs = (), kwargs | {name: value for name, value in inputs.items() if name not in hidden}
            target = next((inputs[name] for name in TARGETS if name in inputs), inputs) if target is None else target
        elif self._loss is None:
            raise ConfigError(
                "the data yields (input, target) pairs, so Trainer needs loss=fn(output, target); to use the model's "
                "own loss, yield dictionaries of its arguments, including the labels"
            )
        return lambda: self._score(args, kwargs, target)

    def _score(self, args: tuple[Any, ...], kwargs: dict[str, Any], target: Any) -> Scored:
        with _without_caches(self._caching):
            output = self._model(*args, **kwargs)
        loss = _own_loss(output) if self._loss is None else self._loss(output, target)
        with torch.no_grad():
            return Scored(loss, None if self._metrics is None else self._metrics(output, target), target)

    @property
    def uses_own_loss(self) -> bool:
        """Whether the loss is the one that the model returns."""
        return self._loss is None


def form_of(batch: Any) -> Hashable:
    """Return the fields of a microbatch, without their sizes. A model may take another path for other fields."""
    if isinstance(batch, Mapping):
        return frozenset((name, form_of(value)) for name, value in batch.items() if value is not None)
    if isinstance(batch, (tuple, list)):
        return frozenset((index, form) for index, value in enumerate(batch) if (form := form_of(value)) != ())
    return None if batch is None else ()


@contextmanager
def _without_caches(configs: Sequence[Any]) -> Iterator[None]:
    """Turn off the cache of each component, which the keyword of a wrapper or composite model may not reach."""
    before = [config.use_cache for config in configs]
    try:
        for config in configs:
            config.use_cache = False
        yield
    finally:
        for config, value in zip(configs, before, strict=True):
            config.use_cache = value


def _own_loss(output: Any) -> torch.Tensor:
    found = output.get("loss") if isinstance(output, Mapping) else getattr(output, "loss", output)
    scalars: list[Any] = [one for one in (found if isinstance(found, (tuple, list)) else [found]) if _is_scalar(one)]
    if not scalars:
        raise ConfigError(
            f"the model returns a {type(output).__name__} without a loss: put labels in each sample, or pass "
            "loss=fn(output, target)"
        )
    loss: torch.Tensor = scalars[0]
    return loss


def _is_scalar(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.dim() == 0
