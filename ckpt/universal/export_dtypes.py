"""Chooses each tensor's dtype when weights are converted, as from_pretrained(dtype=...) would. No I/O."""

import re
from collections.abc import Callable
from typing import Final

from .dtype_conversion import FLOATS
from .model import Checkpoint, TensorState
from .saved_names.library_tables import (
    ALWAYS_FLOAT32,
    NEVER_FLOAT16,
    SAVED_ALWAYS_FLOAT32,
    SAVED_NEVER_FLOAT16,
    model_types_of,
)

_BALANCING: Final = ("e_score_correction_bias", "expert_bias")
"""A router's balancing bias is a buffer, which most formats do not record. Rounding it changes the routing."""


def export_dtypes(checkpoint: Checkpoint, asked: str) -> Callable[[TensorState], str]:
    """Return a function that gives a tensor's dtype in the output. `asked` is "" if nothing is converted."""
    always = [ALWAYS_FLOAT32, SAVED_ALWAYS_FLOAT32]
    tables = {"BF16": always, "F16": [*always, NEVER_FLOAT16, SAVED_NEVER_FLOAT16]}.get(asked, [])
    own = model_types_of(checkpoint.topic("model_config"))
    rows = [patterns for table in tables for kinds, patterns in table.items() if own.intersection(kinds.split())]
    precise = "|".join(pattern for patterns in rows for pattern in patterns.replace("*", ".*").split())

    def dtype_of(tensor: TensorState) -> str:
        if not asked or tensor.dtype not in FLOATS or tensor.role == "buffer" or tensor.state not in ("weight", "fp32"):
            return tensor.dtype
        if precise and re.search(precise, tensor.name):
            return "F32"
        return tensor.dtype if tables and tensor.name.endswith(_BALANCING) else asked

    return dtype_of
