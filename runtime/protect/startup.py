"""What a rank's process does around the script's setup, which is the code before protect().

before_script() ──▶ the setup, with the other ranks ──▶ end_setup() writes the record of its collectives
before_script() ──▶ the setup, alone from that record ──▶ end_setup(), where a warm standby waits
"""

import contextlib
import gc
import os
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import torch
from torch.distributed import Store, TCPStore
from torch.distributed.constants import default_pg_timeout
from torch.nn import Module
from torch.optim import Optimizer

from holdfast.proto import env
from holdfast.proto.rank_options import options_in
from holdfast.proto.unfinished_line import watch_pipe

from ..base.device.backend import host_memory, uses_gpu
from ..base.repeat import setup
from ..base.state.optimizer import reserve_state
from .restart import deferred_load, precompile
from .restart.groups.registry import ProcessGroups
from .restart.groups.setup_record import NotRecorded, SetupRecord
from .snapshot.sequence import repeats_script
from .state.adapters import bare

_await_promotion: Callable[[], None] | None = None


def before_script(await_promotion: Callable[[], None] | None = None) -> None:
    """Prepare this process for the job's options. Raises NotRecorded if it must run alone and has no record.

    Args:
        await_promotion: Given to a warm standby. It returns when this process has become the rank, and has its
            variables and log files.
    """
    global _await_promotion
    _await_promotion = await_promotion
    if options_in(os.environ).warm_standbys:
        ProcessGroups.install(_read_record() if os.environ.get(env.SETUP_ALONE) else None)


def is_running() -> bool:
    """Whether collectives still work in every process. One that runs its setup alone has none after end_setup()."""
    return ProcessGroups.installed is None or ProcessGroups.installed.in_setup


def end_setup[Prepared](
    objects: Collection[Any] = (), prepare: Callable[[], Prepared | None] = lambda: None
) -> Prepared | None:
    """The script has reached protect() with these objects. Only the first call has an effect. Raises NotRecorded.

    A warm standby calls `prepare` before it waits, and returns the result. Any other process returns None.
    """
    watch_pipe()  # A framework draws its progress bar before the loop joins the job.
    deferred_load.finish()
    if repeats_script():
        setup.continues_outputs()
    groups = ProcessGroups.installed
    if groups is None or not groups.in_setup:
        return None
    record = groups.end_setup()
    if not groups.alone:
        _write_record(record)
    # This comes first, because it removes the guards of build(), which refuse the uses of the weights below.
    prepared = prepare() if _await_promotion is not None else None
    models = precompile.compiled_modules(objects)
    calls = {_record_path().with_suffix(f".call-{number}"): model for number, model in enumerate(models)}
    for path, model in calls.items():
        if _await_promotion is not None:
            precompile.repeat_call(model, path)
        elif not path.exists():
            precompile.record_first_call(model, path)
    if _await_promotion is not None:
        _reserve_memory(objects)
        if uses_gpu():  # The rank needs the blocks that the setup and the compilation have left in the cache.
            gc.collect()
            torch.accelerator.empty_cache()
        _await_promotion()
    if groups.alone:
        groups.connect(_store_of_restart())
    return prepared


def _reserve_memory(objects: Collection[Any]) -> None:
    """Touch the host memory that the restore will write, so that it needs no page faults."""
    for optimizer in [one for one in objects if isinstance(one, Optimizer)]:
        reserve_state(bare(optimizer))
    modules = [one for one in objects if isinstance(one, Module)]
    weights = {one for module in modules for one in module.parameters() if host_memory(one)}
    for weight in weights:
        weight.data.copy_(weight.data.clone())  # build() may have left it untouched.


def check_fresh_start() -> None:
    """The job starts from step 0. Raises NotRecorded if this process lacks the initial weights that DDP broadcast."""
    if os.environ.get(env.SETUP_ALONE):
        raise NotRecorded("there is no snapshot to resume from, so all ranks must run the script's setup together")


def _store_of_restart() -> Store:
    address, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    return TCPStore(address, port, is_master=False, timeout=default_pg_timeout)


def _record_path() -> Path:
    name = f"setup-{os.environ['RANK']}-of-{os.environ['WORLD_SIZE']}"
    return Path(os.environ[env.SETUP_RECORDS], name)


def _write_record(record: SetupRecord) -> None:
    """Replace this rank's record. If that fails there is none, and later processes run their setup together."""
    path = _record_path()
    partial = path.with_suffix(".partial")
    with contextlib.suppress(OSError):
        path.unlink(missing_ok=True)
        partial.write_bytes(record.encode())
        partial.replace(path)


def _read_record() -> SetupRecord:
    try:
        record = SetupRecord.decode(_record_path().read_bytes())
    except OSError as error:
        raise NotRecorded(f"this host has no record of the rank's setup: {error.strerror}") from None
    if record.unusable:
        raise NotRecorded(f"the setup cannot run alone, because {record.unusable}")
    return record
