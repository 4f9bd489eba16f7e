"""Keeps a script's own process groups from waiting for other ranks in a Trainer's replacement, which starts alone.

gloo has a variable for this. NCCL connects at once if it is given a device or is split off a group that has one, and
torch's second backend for it always does. Invariant: a Trainer creates its own backends without these functions, so
the replacement and the surviving ranks create those alike.
"""

import functools
import inspect
import os
from typing import Any

from holdfast.proto import env
from holdfast.runtime.base.compat.import_hooks import after_import
from holdfast.runtime.base.repeat import setup


def connect_groups_lazily() -> None:
    """In a replacement, make each group connect at its first collective. A job of one rank has nobody to wait for."""
    if env.REPLACES_ONE in os.environ and os.environ.get("WORLD_SIZE") != "1":
        after_import({"torch.distributed.distributed_c10d": _patch})
        if env.SETUP_WAS_COMPLETED in os.environ:
            after_import({"torch.distributed": _pass_barriers})


def _pass_barriers(distributed: Any) -> None:
    """The other ranks have passed the setup's barriers, and the work that those wait for has been done on this host."""
    wait = distributed.barrier
    signature = inspect.signature(wait)

    @functools.wraps(wait)
    def barrier(*given: Any, **named: Any) -> Any:
        is_blocking = not signature.bind(*given, **named).arguments.get("async_op")
        return None if is_blocking and setup.is_running() else wait(*given, **named)

    distributed.barrier = barrier


def _patch(c10d: Any) -> None:
    _unbind_devices(c10d)
    if hasattr(c10d, "_nccl2_options"):
        _defer_second_backend(c10d)


def _unbind_devices(c10d: Any) -> None:
    create = c10d._new_process_group_helper
    signature = inspect.signature(create)

    @functools.wraps(create)
    def create_unbound(*given: Any, **named: Any) -> tuple[Any, Any]:
        group, store = create(**signature.bind(*given, **named).arguments | {"device_id": None})
        if getattr(group, "bound_device_id", None) is not None:  # The second backend binds a device by itself.
            group.bound_device_id = None
        return group, store

    c10d._new_process_group_helper = create_unbound


def _defer_second_backend(c10d: Any) -> None:
    choose = c10d._nccl2_options

    @functools.wraps(choose)
    def lazy_options(*given: Any, **named: Any) -> Any:
        options = choose(*given, **named)
        if hasattr(options, "lazy_init"):
            options.lazy_init = True
        return options

    c10d._nccl2_options = lazy_options
