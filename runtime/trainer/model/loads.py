"""The work and the memory of each layer of a traced model on one rank, by which the stages are balanced."""

from holdfast.proto.planning.default_split import TRAINED_BYTES, Loads

from .slices.model import SlicedModel
from .traced_layout import ModelParts, Trace


def loads_of(parts: ModelParts, trace: Trace, sliced: SlicedModel | None, degree: int) -> Loads:
    """`degree` is the number of ranks in a tensor-parallel group."""
    regions = {region.path for region in sliced.regions} if sliced is not None else set()
    work = [1.0] * trace.layers
    for (layer, region), amount in trace.work.items():
        work[layer] += amount / degree if region in regions else amount
    state_bytes = [0] * trace.layers
    for name, parameter in parts.parameters.items():
        elements = parameter.numel() // degree if sliced is not None and name in sliced.slicings else parameter.numel()
        for layer in trace.users[name]:
            state_bytes[layer] += elements * (TRAINED_BYTES if parameter.requires_grad else parameter.itemsize)
    return Loads(work, state_bytes)
