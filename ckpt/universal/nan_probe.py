"""A cheap test for a checkpoint of a run whose weights had turned into NaNs.

A NaN reaches nearly all weights within a step, so the beginnings of a few small tensors show it. This does not prove
that a checkpoint is finite. Jobs check their complete state before they snapshot it, but earlier releases and other
frameworks did not.
"""

from typing import Final

from .dtype_conversion import FLOATS, convert
from .errors import CheckpointError
from .model import Checkpoint
from .read import Reader

TENSORS: Final = 8
ELEMENTS: Final = 1024


def has_nan_weights(checkpoint: Checkpoint) -> bool:
    """Whether most of the sampled weights contain NaNs. A single one may be an unused placeholder.

    False if they cannot be read: loading the checkpoint reports that.
    """
    import numpy as np

    weights = [one for one in checkpoint.states.values() if (one.state, one.role) == ("weight", "param")]
    floats = sorted(
        (one for one in weights if one.dtype in FLOATS and one.elements and one.slabs), key=lambda one: one.elements
    )
    sampled, found = floats[:TENSORS], 0
    try:
        with Reader(checkpoint) as reader:
            for one in sampled:
                data = reader.read(one.name, one.state, (0, min(one.elements, ELEMENTS)))
                found += bool(np.isnan(convert(data, one.dtype, "F64")).any())
    except CheckpointError:
        return False
    return 2 * found > len(sampled)
