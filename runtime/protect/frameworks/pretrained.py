"""Keeps a restarted transformers script with FSDP2 from reading, converting and broadcasting weights that it restores.

    from_pretrained()    the file is only mapped (restart/deferred_load.py), so any use of a weight still gets its value
    train()              the ranks agree to skip the weights, and the script's own checkpoint
    prepare()            FSDP2 shards parameters without values, which the snapshot then fills

Skipping is right only if a snapshot exists, and if nothing reads the sharded weights before the restore, as a callback
might. Each process watches for that and leaves the result to the next one. Invariant: a process that skips first
withdraws that permission, so whatever makes it fail, its successor loads the weights.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from enum import IntEnum
from types import ModuleType
from typing import Any, Final, Protocol

import torch
import torch.distributed as dist
from torch import nn
from torch.utils import _pytree as pytree
from torch.utils._python_dispatch import TorchDispatchMode

from holdfast.proto import env
from holdfast.proto.errors import HoldfastError

from ...base.compat.framework_tables import ACCELERATE
from ...base.compat.import_hooks import after_import
from ...base.rank.session import Session
from ...base.repeat import setup
from ...base.state.dtensor import local_of
from ..restart import deferred_load
from ..restart.groups.registry import ProcessGroups
from ..snapshot.sequence import repeats_script
from ..state.value_guard import guard_of
from .framework_state import replace_until

_SOURCES: Final = "models whose weights are restored"
_ONE_THREAD: Final = "HF_DEACTIVATE_ASYNC_LOAD"


class WeightsSkipped(HoldfastError):
    """This process needs the weights that it has not loaded."""


class Progress(Protocol):
    """The steps of a protected loop."""

    @property
    def step(self) -> int:
        """See Protected.step."""

    @property
    def safe_step(self) -> int:
        """See Protected.safe_step."""


class Vote(IntEnum):
    """What a rank's earlier processes have observed. The lowest vote of all ranks decides."""

    LOAD = 0
    NO_SNAPSHOT = 1
    """Nothing reads the weights, but a restart may have to begin with them."""
    SKIP = 2
    UNKNOWN = 3


@functools.cache
def defer_loading() -> None:
    """Have from_pretrained() defer its work for the models whose weights an earlier process has found restorable."""
    if repeats_script() and (sources := setup.recalled(_SOURCES)):
        after_import({"transformers.modeling_utils": functools.partial(_wrap_from_pretrained, sources)})


def _wrap_from_pretrained(sources: list[str], module: ModuleType) -> None:
    original = module.PreTrainedModel.from_pretrained.__func__

    @functools.wraps(original)
    def from_pretrained(kind: type, pretrained_model_name_or_path: Any, *given: Any, **named: Any) -> Any:
        make = functools.partial(original, kind, pretrained_model_name_or_path, *given, **named)
        is_plain = named.get("quantization_config") is None and named.get("state_dict") is None
        if str(pretrained_model_name_or_path) not in sources or not is_plain or setup.has_joined():
            return make()
        before = os.environ.get(_ONE_THREAD)
        os.environ[_ONE_THREAD] = "1"
        try:
            return deferred_load.load(make)
        finally:
            del os.environ[_ONE_THREAD]
            os.environ.update({} if before is None else {_ONE_THREAD: before})

    module.PreTrainedModel.from_pretrained = classmethod(from_pretrained)


class _UseWatch(TorchDispatchMode):
    """Calls `on_use` before any operation on a model's weights."""

    def __init__(self, model: nn.Module, on_use: Callable[[], None]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._on_use = on_use
        with torch.no_grad():
            self._addresses = {_address(parameter) for parameter in model.parameters()} - {0}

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
        self._key = f"weights of loop {1 if Session.latest is None else Session.latest.trainer + 1}"
        self._is_candidate = _can_skip(trainer)
        self._are_used = self._awaits_snapshot = False
        self._watching = undo.enter_context(ExitStack())
        self.loads_checkpoint = True
        """Whether the Trainer may load a checkpoint of its own after prepare(), which does not count as a use."""
        self.are_skipped = self._is_candidate and self._agree()
        if self._is_candidate:
            self._original_prepare = replace_until(undo, trainer.accelerator, "prepare", self._prepare)

    def _agree(self) -> bool:
        if not repeats_script():
            return False
        recalled = setup.recalled(self._key)
        vote = Vote.UNKNOWN if recalled is None else Vote(recalled)
        if (groups := ProcessGroups.installed) is not None and groups.alone:
            return vote in (Vote.NO_SNAPSHOT, Vote.SKIP)  # A warm standby never starts from step 0.
        if vote is not Vote.LOAD:
            setup.remember(self._key, Vote.LOAD, at_once=True)
        votes = torch.tensor(int(vote), device=self._trainer.accelerator.device)
        with _unrecorded():
            dist.all_reduce(votes, dist.ReduceOp.MIN)
        return int(votes) == Vote.SKIP

    def _prepare(self, *objects: Any, **options: Any) -> Any:
        model = self._trainer.model
        if not any(one is model for one in objects):
            return self._original_prepare(*objects, **options)
        groups = ProcessGroups.installed
        with ExitStack() as stack:
            if groups is not None:
                stack.enter_context(groups.loading_weights(skips=self.are_skipped))
            if self.are_skipped:
                stack.enter_context(_without_values(model, objects, self._trainer.accelerator))
            prepared = self._original_prepare(*objects, **options)
        deferred_load.finish()
        if not self.loads_checkpoint:
            self.watch()
        return prepared

    def watch(self) -> None:
        """Notice any use of the weights, until pause()."""
        if self._is_candidate and not self._are_used:
            self._watching.enter_context(_UseWatch(self._trainer.model, self._on_use))
            # A compiled model must not run under the mode.
            hook = self._trainer.model.register_forward_pre_hook(self._on_forward, prepend=True)
            self._watching.callback(hook.remove)

    def pause(self) -> None:
        """Stop watching, because Holdfast itself is about to touch the weights."""
        self._watching.close()

    def _on_forward(self, *_: Any) -> None:
        self._watching.close()
        self._on_use()

    def _on_use(self) -> None:
        self._are_used = True
        if self.are_skipped:
            self._fail("the script reads them before training begins, unlike in its earlier run")

    def _fail(self, why: str) -> None:
        setup.remember(self._key, Vote.LOAD, at_once=True)
        raise WeightsSkipped(f"the ranks must restart and load the initial weights, because {why}")

    def restored(self, run: Progress) -> None:
        """Call when the loop has joined the job."""
        if self.are_skipped and not run.step:
            self._fail("there is no snapshot to resume from")
        if not self._is_candidate:
            return
        self._awaits_snapshot = not self._are_used and not run.step
        if self._are_used:
            setup.remember(self._key, Vote.LOAD)
            return
        setup.remember(self._key, Vote.SKIP if run.step else Vote.NO_SNAPSHOT)
        names = {str(getattr(part, "name_or_path", "")) for part in self._trainer.model.modules()}
        setup.remember(_SOURCES, sorted(names - {""}))
        if Session.latest is not None:
            Session.latest.notify_agent(skips_weights=True)

    def committed(self, run: Progress) -> None:
        """Let later processes skip the weights, once a recovery would have a step to restore."""
        if self._awaits_snapshot and run.safe_step > 0:
            self._awaits_snapshot = False
            setup.remember(self._key, Vote.SKIP)


def _unrecorded() -> contextlib.AbstractContextManager[None]:
    groups = ProcessGroups.installed
    return contextlib.nullcontext() if groups is None else groups.unrecorded()


def _can_skip(trainer: Any) -> bool:
    """Whether FSDP2 is about to replace all parameters. It is the same on all ranks."""
    accelerator = trainer.accelerator
    if not accelerator.is_fsdp2 or not dist.is_initialized() or env.AGENT not in os.environ:
        return False
    # Earlier releases of Accelerate tell parameters apart by their addresses, which are all 0 without values.
    if not ACCELERATE.at_least("1.16") or accelerator.state.fsdp_plugin.ignored_modules is not None:
        return False
    if trainer.model_init is not None or any(hasattr(part, "hf_quantizer") for part in trainer.model.modules()):
        return False
    if getattr(accelerator.parallelism_config, "tp_enabled", False) or accelerator.mixed_precision == "fp8":
        return False
    return all(type(one) is nn.Parameter or guard_of(one) for one in trainer.model.parameters())


@contextlib.contextmanager
def _without_values(model: nn.Module, objects: tuple[Any, ...], accelerator: Any) -> Iterator[None]:
    """Have the model sharded on the meta device. Its former parameters stay valid for whatever else holds them."""
    from torch.distributed.fsdp import CPUOffloadPolicy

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
