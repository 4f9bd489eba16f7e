"""Sentinel values."""

from typing import Final

NO_STEP: Final = -1
"""The step of a process without training state. Step 0 is the initial state, and step s the state after s updates."""
