"""How much of the state that nobody has asked to protect is stored or reported.

These values are examined in every step, so the limits bound a step's cost. Lowering one loses state that jobs get back.
"""

from typing import Final

# ---- attributes of samplers, datasets and collators ---------------------------------------------------

COST_MAX: Final = 1 << 25
"""The largest value that is stored, as cost_of() measures it: 32 MiB of arrays, or half a million numbers in a list."""
EPOCH_CHANGES_MAX: Final = 4
"""A value above STEP_COST_MAX is stored only while it changes at most this often in an epoch."""
FILLS_MAX: Final = 8
"""The most reads that a restart repeats for one attribute."""
READS_MAX: Final = 32
"""The same for all attributes."""
REBUILD_MAX_S: Final = 60.0
"""A cache is rebuilt only if reading its samples has taken at most this long. A larger one fills during training."""
REBUILD_BYTES_MAX: Final = 1 << 20
"""The same for the text of their indices, which is enough for 150,000 samples."""

# ---- variables that no snapshot includes --------------------------------------------------------------

REPORTED_CHANGES_MAX: Final = 256
"""More names would make no verdict clearer, and each is in every snapshot."""
STATISTIC_ELEMENTS: Final = 8
"""A tensor variable up to this size is taken for a sum of losses and counts."""
