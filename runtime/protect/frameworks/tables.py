"""The tables of all frameworks. Nothing here imports torch or a framework, so the launcher may read them."""

from typing import Final

from .lightning import table as lightning
from .torchtitan import table as torchtitan
from .transformers import table as transformers

LIBRARIES: Final = (transformers.TRANSFORMERS, transformers.TRL, lightning.LIGHTNING, torchtitan.TORCHTITAN)
PATCHES: Final = (*transformers.PATCHES, *lightning.PATCHES, *torchtitan.PATCHES)
