"""Decides which regions of a model are sliced, and makes them compute on their slices during a run."""

import sys
from collections.abc import Mapping
from contextlib import AbstractContextManager
from typing import Any

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.log import terminal

from ...parallel.tensor_group import TensorGroup
from ...parameters.slicing import ALIGNMENT, Slicing
from ..traced_layout import ModelParts
from .comparison import refuse_different
from .dataflow import Dataflow
from .forward import replaced, run_sliced, wrapping
from .plan import Region, find_regions, problems_of


class SlicedModel:
    """The regions of one model on one rank. Trace the model under `dataflow`, and then call decide()."""

    def __init__(
        self, parts: ModelParts, plan: Mapping[str, Any] | None, group: TensorGroup, device: torch.device
    ) -> None:
        """Without a `plan`, the model's own is used. Raises ConfigError."""
        self._parts, self._group, self._device, self._given = parts, group, device, plan is not None
        self.regions = find_regions(parts, plan, group.slices)
        self.dataflow = Dataflow(self.regions)
        self.slicings: dict[str, Slicing] = {}
        """By name, the parameters of which a member holds only its own slices."""
        self._run = torch.compiler.disable(run_sliced) if "torch._dynamo" in sys.modules else run_sliced

    def decide(self, autocast: torch.dtype | None) -> None:
        """Retain the regions that pass all checks. Raises ConfigError if none does, or if a user's region fails."""
        slicings = {region: self._divide(region) for region in self.dataflow.called if region.problem is None}
        refuse_different(self.regions, self.dataflow, self._group.slices, self._device, autocast)
        refused = [region for region in self.regions if region.problem is not None]
        self.regions = [region for region in self.regions if region.problem is None]
        self._report(refused)
        self.slicings = {name: one for region in self.regions for name, one in slicings[region].items()}

    def active(self) -> AbstractContextManager[None]:
        """Wrap forward passes together with their backward passes. The model is left unmodified afterwards."""
        return replaced(wrapping(one.module, self._run, one, self._group, self._device) for one in self.regions)

    def _divide(self, region: Region) -> dict[str, Slicing]:
        """A parameter whose slices would be unaligned remains common, and is narrowed where it is used."""
        group, found = self._group, {}
        for place, dim in region.dims.items():
            if not (weight := getattr(*place)).numel() // group.slices % ALIGNMENT:
                name = self._parts.parameter_names[id(weight)]
                found[name] = Slicing(tuple(weight.shape), dim, group.slices, group.first, group.count)
                region.common.remove(place)
        return found

    def _report(self, refused: list[Region]) -> None:
        cannot = f"cannot divide {type(self._parts.model).__name__} into {self._group.slices} tensor-parallel slices"
        for region in refused if self._given else ():
            raise ConfigError(f"{cannot}: tensor_plan entry {region.entry!r} fails for {region.path}: {region.problem}")
        reasons = problems_of(refused)
        if not self.regions:
            none = "no plan names experts, or colwise and rowwise layers, in its blocks"
            raise ConfigError(f"{cannot}: {reasons or none}; pass a tensor_plan, or use stages or zero=3 instead")
        if refused and not self._group.rank:
            terminal.warning("tensor parallelism leaves these modules replicated: %s", reasons)
