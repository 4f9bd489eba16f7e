"""The interface through which a script or a framework says where a module's tensors belong in the complete model.

stages.py has an adapter for each kind of declaration, and compares those of all ranks.
"""

from collections.abc import Collection, Mapping
from dataclasses import KW_ONLY, dataclass, field

from torch import nn

from ...base.state.dtensor import LocalShard


@dataclass(frozen=True, slots=True)
class Stage:
    """A part of a pipelined model, to pass to protect() in place of its module.

    A `PipelineStage` of torch can be passed as it is, if its parameters have their names in the complete model.

    Example:
        ```python
        names = {f"blocks.{local}": f"layers.{number}" for local, number in enumerate(own_layers)}
        run = holdfast.protect(holdfast.Stage(module, index=rank, count=world_size, names=names), optimizer)
        ```

    Args:
        module: The stage's module, after wrapping it.
        index: Its position in the pipeline, from 0.
        count: The number of stages, with each chunk of an interleaved schedule as one.
        names: Maps the paths of submodules or tensors to those in the complete model. "" stands for the root.
    """

    module: nn.Module
    _: KW_ONLY
    index: int
    count: int
    names: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Declaration:
    """A stage, with what else its framework declares. Tensors have their names in the complete model."""

    stage: Stage
    _: KW_ONLY
    shards: Mapping[str, LocalShard] = field(default_factory=dict)
    """The plain tensors that are slices. A DTensor declares that itself."""
    copies: Collection[str] = ()
    """The parameters that an earlier stage has too, and that the framework keeps equal."""
    replica: tuple[int, int] | None = None
    """The rank's data-parallel replica, and their number."""
    is_optional: bool = False
    """Whether the ranks continue with separate parts, instead of failing, if the stages are not one model."""
    is_found: bool = False
    """Whether the script has passed only the module of a `PipelineStage`."""
    problem: str = ""
    """Why this optional declaration is incomplete."""
