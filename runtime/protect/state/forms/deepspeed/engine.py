"""Recognizes a DeepSpeed engine, refuses the features whose state is not covered, and adapts its counters.

Nothing here imports DeepSpeed before the script has.
"""

import functools
from collections import OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any, Final

import torch
from torch.utils.hooks import RemovableHandle

from holdfast.proto.errors import ConfigError

from .....base.compat.features import FRAMEWORK_LOOP
from .....base.compat.framework_tables import DEEPSPEED
from .....base.objects.protection import Protection
from .....base.recovery.restorable import SavedProgress
from .....base.requirements import require
from ...adapters import Implicit

_COUNTERS: Final = ("global_steps", "global_samples", "micro_steps", "skipped_steps", "_step_applied")
_SCALE: Final = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
_WRAPPERS: Final = (
    "DeepSpeedZeroOptimizer",
    "DeepSpeedZeroOptimizer_Stage3",
    "BF16_Optimizer",
    "FP16_Optimizer",
    "FP16_UnfusedOptimizer",
)
ACCUMULATED: Final = "the gradients that DeepSpeed had accumulated"


def is_deepspeeds(thing: object, *names: str) -> bool:
    """isinstance() for DeepSpeed's classes by name."""
    return any(kind.__name__ in names and kind.__module__.startswith("deepspeed.") for kind in type(thing).__mro__)


def engine_among(objects: Mapping[str, Any]) -> Any:
    """The DeepSpeed engine among the arguments of protect(), or None. Raises ConfigError if it is not supported."""
    engines = list({id(one): one for one in objects.values() if is_deepspeeds(one, "DeepSpeedEngine")}.values())
    if len(engines) > 1:
        raise ConfigError("DeepSpeed with several engines is not supported: protect() takes one engine")
    if engines:
        require(DEEPSPEED, FRAMEWORK_LOOP)
    if engines and (feature := unsupported(engines[0])):
        raise ConfigError(f"DeepSpeed with {feature} is not supported: its state cannot be restored exactly")
    for name, one in () if engines else objects.items():
        sharded = isinstance(one, torch.nn.Module) and any(hasattr(p, "ds_tensor") for p in one.parameters())
        if sharded or is_deepspeeds(one, *_WRAPPERS):
            raise ConfigError(f"{name} belongs to DeepSpeed: pass the engine from deepspeed.initialize() to protect()")
    return engines[0] if engines else None


def unsupported(engine: Any) -> str:
    """The name of a feature of this engine that cannot be protected, or an empty string."""
    zero, optimizer, basic = engine._config.zero_config, engine.optimizer, getattr(engine, "basic_optimizer", None)
    offloads = [getattr(one.device, "value", one.device) for one in (zero.offload_optimizer, zero.offload_param) if one]
    quantized = zero.zero_quantized_weights or zero.zero_quantized_nontrainable_weights or zero.zero_quantized_gradients
    # A pipeline counts its stages as model parallelism.
    slices = (
        engine.grid.get_slice_parallel_world_size() if is_deepspeeds(engine, "PipelineEngine") else engine.mp_world_size
    )
    features = {
        "the hybrid engine": is_deepspeeds(engine, "DeepSpeedHybridEngine"),
        "an engine that has no optimizer": basic is None,
        "mixture-of-experts layers": engine.has_moe_layers,
        "tensor parallelism": slices > 1,
        "sequence parallelism": getattr(engine, "sequence_parallel_size", 1) > 1,
        "NVMe offload": "nvme" in offloads,
        "ZenFlow": getattr(zero, "zenflow", None),
        "SuperOffload": getattr(zero.offload_optimizer, "super_offload", False),
        "partial offload (ZeRO-Offload++)": getattr(zero.offload_optimizer, "ratio", 1) < 1,
        "quantization (ZeRO++)": quantized,
        "MiCS": getattr(zero, "mics_shard_size", -1) > 0,
        "a 1-bit optimizer": ".onebit." in type(basic).__module__,
        "DeepCompile": getattr(engine, "is_deepcompile_enabled", bool)(),
        "curriculum learning": engine.curriculum_learning_enabled(),
        "random layerwise token dropping": engine.random_ltd_enabled(),
        type(optimizer).__name__: optimizer is not basic and type(optimizer).__name__ not in _WRAPPERS,
    }
    return next((name for name, used in features.items() if used), "")


def rounds_differently(engine: Any) -> str:
    """Why this engine's updates differ in their last bits after a restart, or an empty string."""
    basic = engine.basic_optimizer
    for optimizer in (basic, getattr(basic, "aux_optimizer", None)):
        is_on_cpu = is_deepspeeds(optimizer, "FusedAdam") and torch.device(engine.device).type == "cpu"
        if is_on_cpu or is_deepspeeds(optimizer, "DeepSpeedCPUAdam"):
            # The extension multiplies up the powers of the betas, and a new process computes them at once.
            return f"{type(optimizer).__name__} rounds its bias correction differently in a new process"
    return ""


def call_before(engine: Any, method: str, hook: Callable[[], None]) -> RemovableHandle:
    """Call `hook` before each call of one of the engine's methods, until the handle is removed."""
    hooks: OrderedDict[int, Callable[[], None]] = OrderedDict()
    handle, original = RemovableHandle(hooks), getattr(engine, method)
    hooks[handle.id] = hook

    @functools.wraps(original)
    def hooked(*given: Any, **named: Any) -> Any:
        for one in hooks.values():
            one()
        return original(*given, **named)

    setattr(engine, method, hooked)
    return handle


class EngineProgress(Implicit):
    """An engine's step counters, loss scale and learning rate schedule."""

    def __init__(self, engine: Any) -> None:
        self.accumulating = False
        """Whether there has been a backward pass since the last update. ZeRO keeps its gradients in private buffers."""
        self._engine = engine

    @property
    def scheduler(self) -> Any:
        """The engine's learning rate scheduler, or None."""
        return self._engine.lr_scheduler

    def state_after(self, progress: SavedProgress) -> dict[str, Any]:
        """The state with the counters of another run."""
        state, engine, step = self.state_dict(), self._engine, progress.step
        counts = {"global_steps": step, "micro_steps": step * engine.gradient_accumulation_steps()}
        state["engine"] |= counts | {"global_samples": progress.samples or step * engine.train_batch_size()}
        return state

    def _attributes(self) -> dict[str, tuple[Any, tuple[str, ...]]]:
        engine, optimizer = self._engine, self._engine.optimizer
        scaler = vars(optimizer).get("loss_scaler") or vars(optimizer).get("loss_scale_config") or optimizer
        # Only some releases have gas_boundary_ctr.
        return {
            "engine": (engine, (*_COUNTERS, "_global_grad_norm", "gas_boundary_ctr")),
            "optimizer": (optimizer, ("overflow",)),
            "scale": (scaler, _SCALE),
            "rate": (engine.lr_scheduler, ("_last_lr",)),  # DeepSpeed's schedulers leave it out of their state_dict().
        }

    def extend(self, protection: Protection) -> Protection:
        """See Implicit."""
        attributes = {(id(owner), name) for owner, names in self._attributes().values() for name in names}
        return replace(super().extend(protection), attributes={*protection.attributes, *attributes})

    def _objects(self) -> dict[str, Any]:
        engine = self._engine
        scaler = vars(engine.optimizer).get("torch_autocast_gradscaler")
        scaler = scaler or vars(engine).get("torch_autocast_z0_gradscaler")
        found = {"scheduler": engine.lr_scheduler, "autocast scaler": scaler}
        return {name: one for name, one in found.items() if one is not None}

    def state_dict(self) -> dict[str, Any]:
        """Numbers by their owner, and the states of the scheduler and of torch's gradient scaler."""
        state: dict[str, Any] = {name: one.state_dict() for name, one in self._objects().items()}
        for label, (owner, names) in self._attributes().items():
            held = getattr(owner, "__dict__", {})
            state[label] = {name: held[name] for name in names if name in held}
        return {**state, "accumulating": self.accumulating}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of state_dict(). Raises ConfigError if it lacks the scheduler or the scaler."""
        for name, one in self._objects().items():
            if name not in state:
                raise ConfigError(f"the snapshot has no state for DeepSpeed's {name}: that run had none")
            one.load_state_dict(state[name])
        for label, (owner, _) in self._attributes().items():
            if owner is not None:
                vars(owner).update(state[label])
        self.missing = [ACCUMULATED] * state["accumulating"]
