"""Lets a restarted transformers Trainer with FSDP2 or ZeRO-3 prepare its model without the weights that it restores.

from_pretrained()    reads no weights (pretrained.py)
train()              the ranks agree to skip them (skip_permission.py), and the script's own checkpoint with them
prepare()            FSDP2 or DeepSpeed shards parameters without values, which the snapshot then fills

transformers may still show its progress bar, and ZeRO-3 still broadcasts each parameter when the model is constructed.
"""

import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, FSDPModule
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from holdfast.proto import env

from ....base.compat.features import SKIPPED_WEIGHTS
from ....base.compat.framework_tables import ACCELERATE
from ....base.compat.torch_table import TORCH
from ....base.objects.replacement import replace_until
from ....base.rank.session import Session
from ....base.requirements import warn_at_start
from ....base.state.dtensor import local_of, stored
from ...restart import deferred_load
from ...state.value_guard import guard_of
from ..driver import Driver
from . import pretrained
from .skip_permission import SkipPermission, is_switched_off
from .table import TRANSFORMERS


class _UseWatch(TorchDispatchMode):
    """Calls `on_use` before any operation on these weights."""

    supports_higher_order_operators = True

    def __init__(self, weights: Iterable[torch.Tensor], on_use: Callable[[], None]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._on_use = on_use
        with torch.no_grad():
            self._addresses = set(map(_address, weights)) - {0}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if not self._addresses.isdisjoint(map(_address, pytree.tree_leaves((args, kwargs)))):
            self._on_use()
        return func(*args, **(kwargs or {}))


def _address(value: object) -> int:
    storage = deferred_load.storage_of(local_of(value)) if isinstance(value, torch.Tensor) else None
    return 0 if storage is None else storage.data_ptr()


class InitialWeights:
    """Skips the weights of one call of train() if it may, and observes whether the next process may."""

    def __init__(self, trainer: Any, undo: ExitStack) -> None:
        self._trainer = trainer
        self._awaits_snapshot = False
        self._masters: list[torch.Tensor] = []
        self._watching = undo.enter_context(ExitStack())
        self.loads_checkpoint = True
        """Whether the Trainer may load a checkpoint of its own after prepare(), which does not count as a use."""
        _warn_if_unavailable(trainer)
        self._shards = not is_switched_off() and _is_sharded_by_fsdp2(trainer)
        self._permission = pretrained.permission_of(trainer.model) if trainer.is_deepspeed_enabled else None
        if self._shards:
            self._permission = SkipPermission(f"weights of loop {Session.latest.trainer + 1 if Session.latest else 1}")
        if self._permission is None:
            pretrained.stop_guarding(trainer.model, None)
        else:
            self._original_prepare = replace_until(undo, trainer.accelerator, "prepare", self._prepare)
        self.are_skipped = self._permission is not None and self._permission.skips

    def _prepare(self, *objects: Any, **options: Any) -> Any:
        model = self._trainer.model
        if self._permission is None or not any(one is model for one in objects):
            return self._original_prepare(*objects, **options)
        pretrained.stop_guarding(model, self._permission)
        with ExitStack() as stack:
            if self._shards:
                stack.enter_context(self._permission.loading())
            if self._shards and self.are_skipped:
                stack.enter_context(_without_values(model, objects, self._trainer.accelerator))
            prepared = self._original_prepare(*objects, **options)
        deferred_load.finish()
        if not self._shards:
            optimizer = self._trainer.accelerator.deepspeed_engine_wrapped.engine.optimizer
            self._masters = getattr(optimizer, "fp32_partitioned_groups_flat", [])
        if not self.loads_checkpoint:
            self.watch()
        return prepared

    def watch(self) -> None:
        """Notice any use of the weights, until pause()."""
        if (permission := self._permission) is None or permission.are_used:
            return

        def on_forward(*_: Any) -> None:
            # A compiled model must not run under the mode. One of the script's own may be above it.
            if torch.utils._python_dispatch._get_current_dispatch_mode() is mode:
                self.pause()
            permission.on_use()

        mode = _UseWatch([*map(stored, self._trainer.model.parameters()), *self._masters], permission.on_use)
        self._watching.enter_context(mode)
        self._watching.callback(self._trainer.model.register_forward_pre_hook(on_forward, prepend=True).remove)

    def pause(self) -> None:
        """Stop watching, because Holdfast itself is about to touch the weights."""
        self._watching.close()

    def restored(self, run: Driver) -> None:
        """Call when the loop has joined the job."""
        if (permission := self._permission) is None:
            return
        if permission.skips and not run.step:
            permission.fail("there is no snapshot to resume from")
        if permission.skips:
            run.notify("the initial weights were restored without being loaded first")
        permission.leave(has_snapshot=run.step > 0)
        self._awaits_snapshot = not run.step
        if self._shards and pretrained.can_skip() and not permission.are_used and Session.latest is not None:
            pretrained.defer_later(self._trainer.model)
            Session.latest.notify_agent(skips_weights=True)

    def committed(self, run: Driver) -> None:
        """Let later processes skip the weights, once a recovery would have a step to restore."""
        if self._awaits_snapshot and self._permission is not None and run.safe_step > 0:
            self._awaits_snapshot = False
            self._permission.leave(has_snapshot=True)


def uses_fsdp2(trainer: Any) -> bool:
    """Whether Accelerate shards the model with FSDP2."""
    return ACCELERATE.at_least("1.6") and bool(trainer.accelerator.is_fsdp2)


def _warn_if_unavailable(trainer: Any) -> None:
    libraries = [TORCH] if uses_fsdp2(trainer) else []
    if trainer.is_deepspeed_enabled and any(stored(weight) is not weight for weight in trainer.model.parameters()):
        libraries = [TORCH, TRANSFORMERS] if pretrained.can_skip() else []
    for library in libraries:
        if missing := library.missing(SKIPPED_WEIGHTS):
            warn_at_start(f"recoveries will be slower, because {missing}")


def _is_sharded_by_fsdp2(trainer: Any) -> bool:
    """Whether FSDP2 is about to replace all parameters. It is the same on all ranks."""
    accelerator = trainer.accelerator
    if not uses_fsdp2(trainer) or not dist.is_initialized() or env.AGENT not in os.environ:
        return False
    if any(isinstance(part, FSDPModule) for part in trainer.model.modules()):  # evaluate() has sharded it.
        return False
    # Earlier releases of Accelerate tell parameters apart by their addresses, which are all 0 without values.
    if not ACCELERATE.at_least("1.16") or accelerator.state.fsdp_plugin.ignored_modules is not None:
        return False
    if trainer.model_init is not None or any("hf_quantizer" in vars(part) for part in trainer.model.modules()):
        return False
    if getattr(accelerator.parallelism_config, "tp_enabled", False) or accelerator.mixed_precision == "fp8":
        return False
    return all(type(one) is nn.Parameter or guard_of(one) for one in trainer.model.parameters())


@contextlib.contextmanager
def _without_values(model: nn.Module, objects: tuple[Any, ...], accelerator: Any) -> Iterator[None]:
    """Have the model sharded on the meta device. Its former parameters stay valid for whatever else holds them."""
    _replace_parameters(model, [one for one in objects if isinstance(one, torch.optim.Optimizer)])
    plugin = accelerator.state.fsdp_plugin
    with ExitStack() as undo:
        replace_until(undo, plugin, "cpu_ram_efficient_loading", False)
        yield
    buffers = [(part, *named) for part in model.modules() for named in part.named_buffers(recurse=False)]
    model.to_empty(device="cpu" if isinstance(plugin.cpu_offload, CPUOffloadPolicy) else accelerator.device)
    for part, name, buffer in buffers:
        setattr(part, name, buffer)


def _replace_parameters(model: nn.Module, optimizers: list[torch.optim.Optimizer]) -> None:
    former = list(model.parameters())  # It keeps their ids unique.
    new = {}
    for parameter in former:
        empty = torch.empty(parameter.shape, dtype=parameter.dtype, device="meta")
        new[id(parameter)] = nn.Parameter(empty, parameter.requires_grad)
        vars(new[id(parameter)]).update(vars(parameter))
    for part in model.modules():
        for name, parameter in list(part.named_parameters(recurse=False, remove_duplicate=False)):
            part.register_parameter(name, new[id(parameter)])
    for group in (group for optimizer in optimizers for group in optimizer.param_groups):
        group["params"] = [new.get(id(parameter), parameter) for parameter in group["params"]]
