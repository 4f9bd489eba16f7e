"""The training loader that Lightning creates again under reload_dataloaders_every_n_epochs.

A restarted process has begun with the first epoch's loader. It calls train_dataloader() once more, as the last reload
has: in that epoch, with those random numbers, and with the numbers that the method's owner had then.
"""

import copy
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from ....base.device import rng
from ....base.objects.replacement import replace_until
from ....base.state.inspection import attributes_of, set_attribute


class Reloads:
    """Notes the circumstances of each reload, and repeats the last one."""

    def __init__(self, trainer: Any, undo: ExitStack, before: Callable[[], None], after: Callable[[], None]) -> None:
        """The two functions are called around each reload."""
        self._trainer = trainer
        self._before = before
        self._after = after
        self._first_numbers = self._numbers()
        self._last: Mapping[str, Any] | None = None
        self._setup_data = replace_until(undo, trainer.fit_loop, "setup_data", self._reload_if_due)

    def _reload_if_due(self) -> None:
        trainer = self._trainer
        if trainer.fit_loop._combined_loader is None or not trainer.fit_loop._should_reload_train_dl:
            self._setup_data()
            return
        self._before()
        self._last = {
            "epoch": trainer.current_epoch,
            "generators": rng.capture(trainer.strategy.root_device),
            "numbers": dict(self._numbers().items() - self._first_numbers.items()),  # The rest are a launch's settings.
        }
        self._setup_data()
        self._after()

    def state_dict(self) -> Mapping[str, Any] | None:
        """The last reload. None if the loop still has its first loader."""
        return self._last

    def load_state_dict(self, state: Mapping[str, Any] | None) -> None:
        """Note a result of state_dict() for repeat()."""
        self._last = state

    def repeat(self) -> bool:
        """Create the loader of the restored reload, and return whether there was one."""
        if (state := self._last) is None:
            return False
        loop = self._trainer.fit_loop
        loop._combined_loader = None
        with self._as_of(state):
            self._setup_data()
        return True

    @contextmanager
    def _as_of(self, state: Mapping[str, Any]) -> Iterator[None]:
        device = self._trainer.strategy.root_device
        progress = self._trainer.fit_loop.epoch_progress
        counters = copy.deepcopy(progress.state_dict())
        generators = rng.capture(device)
        numbers = self._numbers()
        vars(progress.current).update(dict.fromkeys(vars(progress.current), state["epoch"]))
        self._set_numbers(numbers | self._first_numbers | state["numbers"])
        rng.restore(state["generators"], device)
        try:
            yield
        finally:
            rng.restore(generators, device)
            self._set_numbers(numbers)
            progress.load_state_dict(counters)

    def _owner(self) -> tuple[Any, dict[str, Any]]:
        """The object with train_dataloader(), and the state that it declares."""
        owner = self._trainer.fit_loop._data_source.instance
        if owner is None or owner is not self._trainer.datamodule:
            return (owner if isinstance(owner, torch.nn.Module) else None), {}
        return owner, owner.state_dict()

    def _numbers(self) -> dict[str, Any]:
        if not self._trainer.reload_dataloaders_every_n_epochs:
            return {}
        owner, declared = self._owner()
        values = declared or attributes_of(owner)
        return {name: value for name, value in values.items() if type(value) in (int, float)}

    def _set_numbers(self, numbers: Mapping[str, Any]) -> None:
        owner, declared = self._owner()
        if declared:
            owner.load_state_dict({**declared, **numbers})
            return
        for name, number in numbers.items():
            set_attribute(owner, name, number)
