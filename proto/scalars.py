"""The numbers that show a run's health beside its loss: the gradient norm, the learning rate and validation losses.

A validation loss keeps the name that its script or framework gives it. The other two have one name each.
"""

import re
import zlib
from collections.abc import Mapping
from typing import Final

GRAD_NORM: Final = "grad_norm"
LEARNING_RATE: Final = "learning_rate"
VALIDATION_LOSS: Final = "validation_loss"
VALIDATION: Final = r"(?i)(?<![a-z])(e?val|valid|validation|dev|test)(?![a-z])"
"""Matches the names under which scripts and frameworks log the results of a validation."""
NAME_BYTES: Final = 40
_SYNONYMS: Final = {"lr": LEARNING_RATE}


def scalars_in(metrics: Mapping[str, float]) -> dict[str, float]:
    """Select them from all that a step has logged."""
    named = {_SYNONYMS.get(name, name): value for name, value in metrics.items()}
    return {
        name: value
        for name, value in named.items()
        if name in (GRAD_NORM, LEARNING_RATE) or ("loss" in name.lower() and re.search(VALIDATION, name))
    }


def stored_name(name: str) -> bytes:
    """Encode a name in at most NAME_BYTES bytes. A longer one ends with a checksum, so that two stay distinct."""
    encoded = name.encode(errors="replace")
    if len(encoded) <= NAME_BYTES:
        return encoded
    return f"{encoded[: NAME_BYTES - 9].decode(errors='ignore')}~{zlib.crc32(encoded):08x}".encode()


def in_order(names: Mapping[str, object]) -> list[str]:
    """The validation losses in their own order, then the gradient norm and the learning rate."""
    return sorted(names, key=lambda name: (name == LEARNING_RATE, name == GRAD_NORM))
