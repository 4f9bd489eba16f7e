"""With WARM_MODULES=support.lost_stop, an agent gets SIGTERM at a moment when no exception stops it.

LOST_STOP is `finalizer` or `except`, for a signal before the rendezvous, or `ending`, for one during the shutdown.
"""

import contextlib
import os
import signal
import weakref

from holdfast.launcher.agent import torch_compat
from holdfast.launcher.agent.shutdown import HostShutdown

DEFAULT_TO_FREE_PORT = torch_compat.default_to_free_port
CLOSE = HostShutdown.close


def stop_before_the_rendezvous(arguments):
    if os.environ["LOST_STOP"] == "finalizer":
        weakref.finalize(set(), signal.raise_signal, signal.SIGTERM)
    elif os.environ["LOST_STOP"] == "except":
        with contextlib.suppress(Exception):
            signal.raise_signal(signal.SIGTERM)
    DEFAULT_TO_FREE_PORT(arguments)


def stop_while_ending(shutdown):
    CLOSE(shutdown)
    if os.environ["LOST_STOP"] == "ending":
        signal.raise_signal(signal.SIGTERM)


torch_compat.default_to_free_port = stop_before_the_rendezvous
HostShutdown.close = stop_while_ending
