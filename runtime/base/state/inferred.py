"""Decides what a job without heuristics does with stored state that only a heuristic can restore."""

import os
from collections.abc import Sequence

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.phrases import listed


def dropped(names: Sequence[str]) -> list[str]:
    """Return the names of that state, which the caller reports as lost.

    Raises:
        ConfigError: There is such state, and the user has not agreed to drop it.
    """
    if names and os.environ.get(env.HEURISTICS) != "drop":
        raise ConfigError(
            f"the checkpoint has inferred state, which only the heuristics restore: {listed(names)}. Resume with "
            "--heuristics on, or with --heuristics drop to continue without that state"
        )
    return list(names)
