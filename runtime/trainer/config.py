"""The arguments of a Trainer, validated before anything is built."""

import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, get_args

import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import ScheduleKind
from holdfast.proto.recovery.interval import AUTO, DEFAULT_EVERY, Every
from holdfast.proto.recovery.neighbours import NeighbourOptions

from ..base.data.loaders import length_of
from .data_source import has_random_access
from .layers.optimizers import MakeOptimizer


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerConfig:
    """One field for each argument of Trainer, which documents them."""

    layers: Sequence[Any] | None = None
    model: nn.Module | None = None
    split_at: Sequence[str | type[nn.Module]] | None = None
    dtype: torch.dtype | None = None
    master_weights: bool = False
    loss: Callable[[Any, Any], Any] | None = None
    metrics: Callable[[Any, Any], Mapping[str, Any]] | None = None
    optimizer: MakeOptimizer
    data: Any
    microbatch_size: int
    microbatches: int | None = None
    batch_size: int | None = None
    scheduler: Callable[[torch.optim.Optimizer], Any] | None = None
    validation: Any = None
    validate_every: int = 0
    validation_microbatches: int | Literal["all"] | None = None
    stages: int | None = None
    replicas: int | None = None
    split: Sequence[int] | None = None
    swap: bool = False
    shadows: bool = False
    blocks: tuple[int, int] | None = None
    interleave: int | None = None
    schedule: ScheduleKind | None = None
    clip_norm: float | None = None
    autocast: torch.dtype | None = None
    checkpoint_activations: bool = False
    loss_scale: float | Literal["dynamic"] | None = None
    skip_nonfinite: bool = False
    spike_factor: float | None = None
    on_spike: Literal["apply", "skip", "stop"] = "apply"
    snapshot_every: Every = DEFAULT_EVERY
    seed: int = 0
    shuffle: bool = True
    exact: bool = True
    accumulate: int = 1
    state: Mapping[str, Any] = field(default_factory=dict)
    device: str | None = None
    zero: int | None = None
    gradient_dtype: torch.dtype | None = None
    tensor_parallel: int = 1
    tensor_slices: int | None = None
    tensor_plan: Mapping[str, Any] | None = None
    expert_slices: int | None = None
    tokenizer: Any = None
    neighbours: NeighbourOptions = field(default_factory=NeighbourOptions)

    def __post_init__(self) -> None:  # noqa: C901
        self._check_model()
        self._check_spikes()
        if self.snapshot_every != AUTO:
            _positive("snapshot_every", self.snapshot_every, ' or "auto"')
        for name in ("microbatch_size", "accumulate", "tensor_parallel"):
            _positive(name, getattr(self, name))
        for name in (
            "microbatches",
            "batch_size",
            "stages",
            "replicas",
            "interleave",
            "tensor_slices",
            "expert_slices",
        ):
            if getattr(self, name) is not None:
                _positive(name, getattr(self, name))
        if self.validation_microbatches not in (None, "all"):
            _positive("validation_microbatches", self.validation_microbatches, ' or "all"')
        if (self.microbatches is None) == (self.batch_size is None):
            raise ConfigError("pass either microbatches (per step) or batch_size (samples per step)")
        if self.batch_size is not None and self.batch_size % self.microbatch_size:
            raise ConfigError(
                f"batch_size {self.batch_size} is not divisible by microbatch_size {self.microbatch_size}"
            )
        if self.step_microbatches % self.accumulate:
            raise ConfigError(
                f"{self.step_microbatches} microbatches do not divide into groups of accumulate={self.accumulate}"
            )
        self._check_sharding()
        if self.schedule not in (None, *get_args(ScheduleKind)):
            raise ConfigError(f"schedule must be 'zero_bubble', '1f1b' or 'gpipe', got {self.schedule!r}")
        if self.shadows and not self.swap:
            raise ConfigError("shadows=True applies only to swapped stages: also pass swap=True")
        if self.clip_norm is not None and not self.clip_norm > 0:
            raise ConfigError(f"clip_norm must be above 0, got {self.clip_norm}")
        self._check_validation()
        if self.autocast not in (None, torch.bfloat16, torch.float16):
            raise ConfigError(f"autocast must be torch.bfloat16 or torch.float16, got {self.autocast!r}")
        scale = self.loss_scale
        if scale not in (None, "dynamic") and (not isinstance(scale, (int, float)) or not scale > 0):
            raise ConfigError(f"loss_scale must be a number above 0 or 'dynamic', got {scale!r}")
        if not isinstance(self.state, Mapping):
            raise ConfigError(f"state must be a dict of name -> object, got a {type(self.state).__qualname__}")
        if not isinstance(self.neighbours, NeighbourOptions):
            raise ConfigError(f"neighbours must be a NeighbourOptions, got a {type(self.neighbours).__qualname__}")
        if not callable(self.optimizer):
            raise ConfigError(
                "optimizer must be a function of a list of parameters, such as lambda p: AdamW(p, lr=3e-4)"
            )
        if _has_own_buffers(self.loss) and all(kept is not self.loss for kept in self.state.values()):
            name = "loss" if "loss" not in self.state else "loss function"
            object.__setattr__(self, "state", {**self.state, name: self.loss})

    def _check_validation(self) -> None:
        sets = self.validation_sets
        if self.validate_every and self.validation is None:
            raise ConfigError("validate_every is set but no validation data is given")
        if _has_names(self.validation) and (not sets or "" in sets or any(data is None for data in sets.values())):
            raise ConfigError("a dictionary as validation needs at least one entry, each with a name and with data")
        streams = [id(data) for data in sets.values() if not has_random_access(data)]
        if len(set(streams)) < len(streams):
            raise ConfigError("two validation sets are the same stream, which has only one position: create another")

    def _check_sharding(self) -> None:
        if self.zero not in (None, 0, 1, 2, 3) or isinstance(self.zero, bool):
            raise ConfigError(f"zero must be 0, 1, 2 or 3, got {self.zero!r}")
        if self.gradient_dtype not in (None, torch.float32):
            raise ConfigError(f"gradient_dtype must be torch.float32 or None, got {self.gradient_dtype!r}")
        pipelined = (self.stages or 1) > 1 or (self.interleave or 1) > 1 or self.swap or self.schedule == "gpipe"
        if self.expert_slices:
            self._check_experts(pipelined=pipelined)
        if self.in_rounds and pipelined:
            raise ConfigError(
                f"ZeRO-{self.zero} needs a single stage: remove stages, interleave, swap and schedule, or use ZeRO-1"
            )
        if self.slices % self.tensor_parallel:
            raise ConfigError(
                f"tensor_slices={self.slices} is not a multiple of tensor_parallel={self.tensor_parallel}"
            )
        if self.slices > 1 and (self.model is None or self.swap):
            raise ConfigError("tensor_parallel and tensor_slices need model=, and cannot be combined with swap")
        if self.tensor_plan is not None and not isinstance(self.tensor_plan, Mapping):
            raise ConfigError(
                'tensor_plan must be a dict such as {"blocks.*.up": "colwise", "blocks.*.down": "rowwise"}'
            )

    def _check_experts(self, *, pipelined: bool) -> None:
        if self.model is None:
            raise ConfigError("expert_slices needs model=, not layers=")
        if pipelined:
            raise ConfigError("expert_slices needs a single stage: remove stages, interleave, swap and schedule")
        if self.zero in (0, 1):
            raise ConfigError(f"expert_slices needs zero=2 or zero=3, got {self.zero}")
        if self.slices > 1:
            raise ConfigError("expert_slices cannot be combined with tensor_parallel or tensor_slices: use one of them")

    @property
    def shards_weights(self) -> bool:
        """Whether no replica has all weights."""
        return self.zero == 3 or bool(self.expert_slices)

    @property
    def slices(self) -> int:
        """Into how many slices tensor parallelism divides a weight."""
        return self.tensor_slices or self.tensor_parallel

    @property
    def divides(self) -> bool:
        """Whether ranks may update parts of a weight."""
        return bool(self.zero) or self.tensor_parallel > 1

    @property
    def in_rounds(self) -> bool:
        """Whether the replicas compute their microbatches together, layer by layer: ZeRO-2 and ZeRO-3."""
        return (self.zero or 0) > 1

    def _check_spikes(self) -> None:
        factor = self.spike_factor
        if factor is not None and not (isinstance(factor, (int, float)) and factor > 1):
            raise ConfigError(f"spike_factor must be a number above 1, such as 10, got {factor!r}")
        if self.on_spike not in ("apply", "skip", "stop"):
            raise ConfigError(f"on_spike must be 'apply', 'skip' or 'stop', got {self.on_spike!r}")
        if factor is None and self.on_spike != "apply":
            raise ConfigError(f"on_spike={self.on_spike!r} has no effect unless spikes are detected: pass spike_factor")

    def _check_model(self) -> None:
        if (self.layers is None) == (self.model is None):
            raise ConfigError("pass either model (an nn.Module) or layers (an ordered list of modules)")
        if self.model is not None and not isinstance(self.model, nn.Module):
            raise ConfigError(f"model must be an nn.Module, got a {type(self.model).__qualname__}")
        for name in ("split_at", "dtype"):
            if self.model is None and getattr(self, name) is not None:
                raise ConfigError(f"{name} has an effect only with model=, not with layers=")
        if isinstance(self.split_at, (str, type)):
            object.__setattr__(self, "split_at", [self.split_at])
        if self.dtype is not None and not (isinstance(self.dtype, torch.dtype) and self.dtype.is_floating_point):
            raise ConfigError(f"dtype must be a floating-point type such as torch.float32, got {self.dtype!r}")
        if not isinstance(self.master_weights, bool):
            raise ConfigError(f"master_weights must be True or False, got {self.master_weights!r}")
        if self.model is None and self.loss is None:
            raise ConfigError("Trainer: missing 1 required keyword-only argument: 'loss'")
        if self.loss is not None and not callable(self.loss):
            raise ConfigError("loss must be a function of (output of the last layer, target)")
        if self.metrics is not None and not callable(self.metrics):
            raise ConfigError("metrics must be a function of (output, target) that returns a dictionary of numbers")

    def with_zero(self, option: str, recovery: str) -> TrainerConfig:
        """Return this configuration merged with the `--zero` option (empty if it was not passed). Raises ConfigError.

        ZeRO-2 and ZeRO-3 have no neighbouring stage, and a shard or slice cannot go back to an older step alone.
        """
        if option not in ("", "0", "1", "2", "3"):
            raise ConfigError(f"--zero must be 0, 1, 2 or 3, got {option!r}")
        if option and self.zero not in (None, int(option)):
            raise ConfigError(f"zero={self.zero} in the script conflicts with --zero {option}: remove one of them")
        if self.expert_slices and recovery != "exact":
            raise ConfigError(f"--recovery {recovery} is incompatible with expert_slices: remove one of them")
        default = 2 if self.expert_slices else 0
        zero = int(option) if option else self.zero or default
        if (zero > 1 and recovery != "exact") or (zero and recovery == "stale"):
            raise ConfigError(f"--recovery {recovery} is incompatible with ZeRO-{zero}: remove one of them")
        if self.slices > 1 and recovery in ("stale", "neighbours+"):
            raise ConfigError(f"--recovery {recovery} is incompatible with tensor parallelism: remove one of them")
        if zero and recovery == "neighbours+":
            return replace(self, zero=zero, swap=True, shadows=True)
        return replace(self, zero=zero)

    @property
    def step_microbatches(self) -> int:
        """Microbatches per optimizer step, over all replicas."""
        if self.microbatches is not None:
            return self.microbatches
        assert self.batch_size is not None
        return self.batch_size // self.microbatch_size

    @property
    def validation_sets(self) -> Mapping[str, Any]:
        """The validation data by name. Data that was passed without a name has an empty one."""
        if _has_names(self.validation):
            return dict(self.validation)
        return {} if self.validation is None else {"": self.validation}

    @property
    def validation_limit(self) -> int | None:
        """The most microbatches that a validation scores; None for all."""
        if isinstance(self.validation_microbatches, str):
            return None
        if self.validation_microbatches is not None:
            return self.validation_microbatches
        if has_random_access(self.validation) and length_of(self.validation) is not None:
            return sys.maxsize  # Unlike "all", this passes over the samples that a sampler repeats.
        return None

    @property
    def validation_round(self) -> int:
        """How many microbatches of a validation run together."""
        return min(self.step_microbatches, self.validation_limit or self.step_microbatches)


def _has_names(data: object) -> bool:
    """A dictionary with other keys is a map-style dataset."""
    return isinstance(data, Mapping) and all(isinstance(key, str) for key in data)


def _has_own_buffers(loss: object) -> bool:
    """Whether a loss module has buffers that it may modify. The buffers of torch's own losses are constant."""
    if not isinstance(loss, nn.Module) or type(loss).__module__.startswith("torch."):
        return False
    return next(loss.buffers(), None) is not None


def _positive(name: str, value: object, other: str = "") -> None:
    if not isinstance(value, int) or isinstance(value, bool) or value < 1:
        raise ConfigError(f"{name} must be an integer of at least 1{other}, got {value!r}")
