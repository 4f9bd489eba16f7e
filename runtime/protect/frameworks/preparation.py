"""The launcher's entry into a rank of a job with --protect or --warm-standbys.

It imports this module by name: before the script runs in a fork, and when the script has imported torch otherwise.
"""

import os
from collections.abc import Callable

from holdfast.proto.rank_options import options_in

from .. import startup
from .automatic import AutomaticProtection


def before_script(await_promotion: Callable[[], None] | None = None) -> None:
    """See startup.before_script()."""
    if options_in(os.environ).protect:
        AutomaticProtection().install()
    startup.before_script(await_promotion)
