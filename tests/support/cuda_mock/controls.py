"""Injects faults into the mock GPUs, and reads what this process has done. The first part also works on hardware."""

import contextlib
import ctypes
import os
from pathlib import Path

import torch

FAULTS = (None, "kill", "drop", "stall", "slow", "refuse")
_library = ctypes.CDLL(None)
IS_MOCKED = hasattr(_library, "cuda_mock_set_lag")


def keep_busy(seconds):
    """Queue a kernel that takes this long at 1 GHz."""
    torch.cuda._sleep(int(seconds * 1e9))


def hang():
    """Queue a kernel that outlasts any lease. It ends with its process, and on hardware after minutes in any case."""
    keep_busy(86_400 if IS_MOCKED else 300)


# ---- only with the mocks ------------------------------------------------------------------------------


def install():
    """The entry point that `import torch` calls."""
    ctypes.CDLL("libmock_operators.so").cuda_mock_replace_operators()


def _call(name, *numbers):
    function = getattr(_library, f"cuda_mock_{name}")
    function.restype = ctypes.c_long
    return function(*map(ctypes.c_long, numbers))


@contextlib.contextmanager
def lag(milliseconds):
    """Delay by this long every kernel that nothing waits for."""
    before = _call("set_lag", milliseconds)
    try:
        yield
    finally:
        _call("set_lag", before)


def fail():
    """Make every later CUDA call of this process fail."""
    _call("fail_context")


def damage(gpu, fault, number=0):
    """Give a GPU a lasting fault, which the processes that use it from now on will see.

    With "ecc" and "busy" it refuses new contexts, and with "hung" it runs no kernel. Only NVML shows the others:
    "reset", "nvlink", "exclusive", and "xid" with its number.
    """
    Path(os.environ["CUDA_MOCK_DIR"], f"{fault}.{gpu}").write_text(str(number))


def fail_next_collective(fault):
    """When the next NCCL kernel starts, "kill" the process, "drop" its link with an error, or "stall" it silently.

    With "slow", its launch stays in progress for a second. With "refuse", the link fails in the middle of the launch.
    """
    _call("fail_next_collective", FAULTS.index(fault))


def hold_connections(count):
    """Block the creation of the next `count` communicators, and release those that were blocked before."""
    _call("hold_connections", count)


def connections_held():
    return _call("connections_held")


def communicators_created():
    return _call("communicators_created")


def communicators_open():
    return _call("communicators_open")


def bytes_to_host():
    return _call("bytes_to_host")


def bytes_from_host():
    return _call("bytes_from_host")


def bytes_waited_for():
    """The bytes of other streams' copies behind which the current stream's copies have queued."""
    return _call("bytes_waited_for", torch.cuda.current_stream().cuda_stream)


def host_synchronizations(this_thread=False):
    """How often this process, or only this thread, has made a call that blocks until the device catches up."""
    return _call("synchronizations", this_thread)


def launches_with_gil():
    """The kernels, copies and events queued with the GIL held. With a full queue, each would freeze Python."""
    return _call("launches_with_gil")
