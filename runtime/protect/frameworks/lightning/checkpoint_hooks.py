"""The state that a script's on_save_checkpoint() hooks add to Lightning's checkpoints."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import torch
from torch.utils import _pytree as pytree

from holdfast.ckpt.memory.history import Histories

from ....base.device import rng
from ....base.state.inspection import is_of
from ...state.adapters import Implicit
from ...state.values import Packer, Unpacker
from .packages import is_lightnings, package_of

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

_MODULE_ATTRIBUTES: Final = frozenset(vars(torch.nn.Module()))
_TENSORS: Final = (torch.Tensor, torch.nn.Parameter)
_LOOPS: Final = ("fit_loop", "validate_loop", "test_loop", "predict_loop")


@contextmanager
def _same_layers(model: torch.nn.Module) -> Iterator[None]:
    """Put back the parameters, and the modules that have any, if the block replaces them.

    Lightning calls on_load_checkpoint() before it loads the weights and creates the optimizers, so a hook may build
    layers there. At a restore, the optimizers and DDP already hold the existing ones, and would never train the new.
    """
    slots: list[tuple[torch.nn.Module, str, Any]] = []
    for module in model.modules():
        slots += [(module, name, one) for name, one in module.named_parameters(recurse=False, remove_duplicate=False)]
        slots += [
            (module, name, one) for name, one in module._modules.items() if one is not None and [*one.parameters()]
        ]
    try:
        yield
    finally:
        for module, name, value in slots:
            if getattr(module, name, None) is not value:
                setattr(module, name, value)


class CheckpointHooks(Implicit):
    """The keys that the user's on_save_checkpoint() hooks add to a checkpoint.

    A hook may also write files. So none is called before the state is restored, and hooks that have never added a key
    are called only at steps 1, 2, 4, 8 and so on of a process.
    """

    def __init__(self, trainer: Trainer, *, enabled: bool) -> None:
        self._trainer = trainer
        self._callbacks = [one for one in trainer.callbacks if not is_lightnings(one.on_save_checkpoint)]
        overridden = bool(self._callbacks) or not is_lightnings(trainer.lightning_module.on_save_checkpoint)
        self._active, self._adds = enabled and overridden, False
        self._commits = self._due = 0
        self._histories = Histories()

    def committing(self) -> None:
        """Count a step that is about to be committed."""
        self._commits += 1
        self._due = self._due or 1

    def growth_bytes(self) -> int:
        """Estimate from the owners' plain tensor and module attributes, which is what hooks mostly store."""
        if not self._active:
            return 0
        owners = [self._trainer.lightning_module, *self._callbacks]
        plain = [one for owner in owners for name, one in vars(owner).items() if name not in _MODULE_ATTRIBUTES]
        leaves = pytree.tree_leaves([list(one.parameters()) if is_of(one, torch.nn.Module) else one for one in plain])
        return (1 << 20) + sum(int(one.numel() * one.element_size()) for one in leaves if type(one) in _TENSORS)

    def _checkpoint(self) -> dict[str, Any]:
        """This rank's checkpoint before the hooks. Unlike Lightning's it needs no collective, and copies nothing."""
        trainer = self._trainer
        module = trainer.lightning_module
        return {
            "epoch": trainer.current_epoch,
            "global_step": trainer.global_step,
            "pytorch-lightning_version": package_of(trainer).__version__,
            "state_dict": module.state_dict(),
            "loops": {name: getattr(trainer, name).state_dict() for name in _LOOPS},
            "callbacks": {one.state_key: one.state_dict() for one in self._callbacks},
            "optimizer_states": [one.state_dict() for one in trainer.optimizers],
            "lr_schedulers": [config.scheduler.state_dict() for config in trainer.lr_scheduler_configs],
            "hyper_parameters": dict(module.hparams),
        }

    def _saved(self, before: dict[str, Any]) -> dict[str, Any]:
        trainer = self._trainer
        after = {**before, "state_dict": dict(before["state_dict"])}
        with rng.preserved(trainer.strategy.root_device):
            for callback in self._callbacks:
                callback.on_save_checkpoint(trainer, trainer.lightning_module, after)
            trainer.lightning_module.on_save_checkpoint(after)
        return after

    def state_dict(self) -> dict[str, Any]:
        """The keys that the hooks add, at the top and in the module's state_dict."""
        if not self._active or not (self._adds or 0 < self._due <= self._commits):
            return {}
        self._due = 2 * self._commits
        try:
            after = self._saved(before := self._checkpoint())
            weights = {key: one for key, one in after.get("state_dict", {}).items() if key not in before["state_dict"]}
            added = {key: one for key, one in after.items() if key not in before}
            packer = Packer(histories=self._histories)
            state = {"added": packer.pack(added), "weights": packer.pack(weights)} if added or weights else {}
            self._histories.sweep()
        except Exception as error:  # A hook that expects a fuller checkpoint must not stop the training.
            state = {"failed": f"what on_save_checkpoint() adds (it raised {error!r})"}
        self._adds = self._adds or bool(state)
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Call on_load_checkpoint() with the restored state and those keys."""
        if not self._active or "failed" in state:
            self.missing = [state["failed"]] if self._active else []
            return
        trainer = self._trainer
        module = trainer.lightning_module
        unpacker = Unpacker()
        checkpoint = self._checkpoint()
        self._adds = True
        # The hooks provide the objects to restore into. They may read attributes that only training creates.
        with suppress(AttributeError, LookupError, TypeError, ValueError, RuntimeError):
            checkpoint = self._saved(checkpoint)
        try:
            checkpoint |= unpacker.unpack(state["added"], dict(checkpoint), "the checkpoint")
            weights = checkpoint.setdefault("state_dict", {})
            weights |= unpacker.unpack(state["weights"], dict(weights), "the checkpoint's state_dict")
            with _same_layers(module):
                module.on_load_checkpoint(checkpoint)
                for callback in self._callbacks:
                    callback.on_load_checkpoint(trainer, module, checkpoint)
        except Exception as error:
            unpacker.missing.append(f"what on_load_checkpoint() restores (it raised {error!r})")
        self.missing = unpacker.missing
