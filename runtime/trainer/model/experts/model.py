"""Decides which of a model's modules of experts are routed: their weights stay divided, and tokens are sent to them."""

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NoReturn

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.log import terminal

from ...parallel.zero1 import Key
from ...parameters.slicing import ALIGNMENT, Slicing
from ..counters import Counters
from ..slices.comparison import refuse_different
from ..slices.dataflow import Dataflow
from ..slices.forward import Forward, replaced, wrapping
from ..slices.plan import Place, Region, find_regions, problems_of
from ..traced_layout import ModelParts, Trace


@dataclass(frozen=True, slots=True, kw_only=True)
class RoutedModule:
    """A module that holds the weights of all experts of a block."""

    region: Region
    layer: int
    experts: int
    routed: Mapping[Place, Key]
    """The weights that are never gathered. Those in `region.common` are ordinary ZeRO shards."""
    features: int
    dtype: torch.dtype
    """Like `features`, of its output."""

    def trained_common(self) -> list[torch.Tensor]:
        """The weights whose gradients return to the sender of the tokens."""
        return [weight for place in self.region.common if (weight := getattr(*place)).requires_grad]


class RoutedModel:
    """The experts of one model on one rank. Trace the model under watching(), and then call decide()."""

    def __init__(
        self, parts: ModelParts, plan: Mapping[str, Any] | None, slices: int, device: torch.device, counters: Counters
    ) -> None:
        """Without a `plan`, the model's own is used. Raises ConfigError."""
        self._parts = parts
        self._is_given = plan is not None
        self.slices = slices
        self.device = device
        self._regions = [region for region in find_regions(parts, plan, slices) if not region.colwise]
        if not self._regions:
            self._refuse('no ep_plan names its experts; pass a tensor_plan such as {"blocks.*.experts": "experts"}')
        for region in self._regions:
            if (experts := vars(region.module).get("num_experts", 0)) % slices:
                self._refuse(f"choose a divisor of the {experts} experts in {region.path}")
        self._dataflow = Dataflow(self._regions)
        self._outputs: dict[Region, tuple[int, torch.dtype]] = {}  # in the order of the calls
        self.counters = counters
        self.modules: list[RoutedModule] = []
        self.slicings: dict[str, Slicing] = {}

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Wrap a trace that reports to operation()."""
        calls: Counter[Region] = Counter()
        watched = (wrapping(region.module, self._call, region, calls) for region in self._regions)
        with self._dataflow.watching(), replaced(watched):
            yield

    def operation(self, name: str, read: list[torch.Tensor], made: list[torch.Tensor]) -> None:
        """See Dataflow."""
        self._dataflow.operation(name, read, made)

    def _call(self, region: Region, calls: Counter[Region], forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        calls[region] += 1
        if calls[region] > 1:
            region.refuse("a microbatch calls it several times")
        output = forward(*args, **kwargs)
        if isinstance(output, torch.Tensor) and output.dim() == 2:
            self._outputs.setdefault(region, (output.shape[1], output.dtype))
        else:
            region.refuse("it does not return one row for each token")
        return output

    def decide(self, trace: Trace, autocast: torch.dtype | None, *, warns: bool) -> None:
        """Retain the modules that pass all checks. Raises ConfigError if none does, or if one of the user's fails."""
        candidates = [self._divide(region, trace) for region in self._outputs if region.problem is None]
        refuse_different(self._regions, self._dataflow, self.slices, self.device, autocast)
        self.modules = [module for module in candidates if module.region.problem is None]
        problems = problems_of(self._regions)
        if not self.modules or (problems and self._is_given):
            self._refuse(f"{problems}; use zero=3 without expert_slices")
        if problems and warns:
            terminal.warning("expert_slices leaves these modules as ordinary ZeRO shards: %s", problems)
        for module in self.modules:
            for place, (_, name) in module.routed.items():
                self.slicings[name] = Slicing(tuple(getattr(*place).shape), 0, self.slices, 0, self.slices, routed=True)

    def _divide(self, region: Region, trace: Trace) -> RoutedModule:
        """A weight whose slices would be unaligned, such as a short bias, remains common."""
        names = {place: self._parts.parameter_names[id(getattr(*place))] for place in region.common}
        layers = {layer for name in names.values() for layer in trace.users[name]}
        aligned = [place for place in region.dims if not getattr(*place).numel() // self.slices % ALIGNMENT]
        if len(layers) > 1:
            region.refuse("several layers use its weights")
        if not aligned:
            region.refuse(f"a slice of its weights is not a multiple of {ALIGNMENT} elements")
        region.common = [place for place in region.common if place not in aligned]
        features, dtype = self._outputs[region]
        return RoutedModule(
            region=region,
            layer=min(layers),
            experts=vars(region.module)["num_experts"],
            routed={place: (min(layers), names[place]) for place in aligned},
            features=features,
            dtype=dtype,
        )

    def _refuse(self, why: str) -> NoReturn:
        raise ConfigError(f"cannot train {type(self._parts.model).__name__} with expert_slices={self.slices}: {why}")
