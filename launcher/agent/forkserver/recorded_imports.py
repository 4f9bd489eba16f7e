"""Imports in the fork server what a job's ranks have imported, and finds the packages that forks must not share.

    fork server   import_recorded()   imports, and watches for threads, GPU drivers and reads of per-rank variables
    each fork     repeat_effects()  sets again what those imports had set, and what they had derived from the rank

An import cannot be undone, so the server restarts without a package that turns out to be unsafe. Every package that
imports it is unsafe too. A false alarm about a common dependency therefore makes all later recoveries slow.
"""

import contextlib
import importlib
import json
import os
import signal
import sys
import time
import traceback
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.util.gc_pause import uncollected
from holdfast.proto.log import job_log
from holdfast.runtime.base.compat.accelerator import accelerator_type

from ..gpus import HIP_VISIBLE, VISIBLE

PER_RANK: Final = frozenset(
    ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "GROUP_RANK", VISIBLE, HIP_VISIBLE)
)
"""Variables whose values differ between ranks."""
DRIVER_FILES: Final = ("/dev/nvidia-uvm", "/dev/kfd")
"""Files that stay open once the driver of CUDA or ROCm is initialised."""
RANK_READERS: Final = {
    "lightning.fabric.utilities.rank_zero": "RANK",
    "lightning_fabric.utilities.rank_zero": "RANK",
    "torchmetrics.utilities.prints": "LOCAL_RANK",
}
"""Modules that only copy this variable to `rank_zero_only.rank`, which each fork sets again."""
FORK_SAFE_THREADS: Final = frozenset({"jemalloc_bg_thd"})
"""pyarrow's allocator starts this thread, and does without it in a fork."""
THREAD_END_S: Final = 0.25
"""A thread that an import has joined can take a moment to disappear."""
_SET_ON_IMPORT: Final[dict[str, tuple[str | None, str]]] = {}  # variable -> its value at the server's start, and now
_INITIAL: Final = dict(os.environ)


@dataclass(frozen=True, slots=True)
class Imported:
    """The modules that a job's ranks have imported, and the changes that they had made to their environment by then."""

    modules: tuple[str, ...]
    environment: dict[str, str | None]
    """Variables that all ranks have set to the same value. None means removed."""
    own: tuple[str, ...]
    """Variables that the ranks have set to different values, or that only some have set."""
    argv: tuple[str, ...] = ()
    """The script's name and arguments."""

    @staticmethod
    def of(
        modules: Sequence[str], ranks: Sequence[tuple[Mapping[str, str], Mapping[str, str]]], argv: Sequence[str] = ()
    ) -> Imported:
        """`ranks` holds each rank's initial and current environment."""
        changed: list[dict[str, str | None]] = [
            {name: now.get(name) for name in began.keys() | now.keys() if began.get(name) != now.get(name)}
            for began, now in ranks
        ]
        names = sorted({name for one in changed for name in one})
        own = [name for name in names if any(name not in one or one[name] != changed[0][name] for one in changed)]
        if VISIBLE not in own and any(began.get(VISIBLE) != os.environ.get(VISIBLE) for began, _ in ranks):
            own.append(VISIBLE)  # as with --virtual-local-rank
        shared = {name: changed[0][name] for name in names if name not in own}
        return Imported(tuple(modules), shared, tuple(own), tuple(argv))

    def encode(self) -> bytes:
        """Encode for the fork server."""
        return json.dumps([self.modules, self.environment, self.own, self.argv]).encode()


@uncollected()
def import_recorded(recorded: Imported, without: Collection[str]) -> dict[str, str]:
    """Import the modules that the ranks have imported, except for the packages in `without`.

    Returns:
        Packages that are unsafe to share between forks, each with the reason.
    """
    for name, value in recorded.environment.items():  # libraries read some of them, such as HF_HOME, on import
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    with _readers_of(recorded.own) as wrong, _writes_recorded(), script_arguments(recorded.argv, wrong):
        for name in recorded.modules:
            package = name.partition(".")[0]
            if package in without or name in sys.modules:
                continue
            threads, had_driver = _threads(), driver_is_initialised()
            try:
                importlib.import_module(name)
            except (Exception, SystemExit) as error:  # the rank will import it itself
                if name == package:  # a submodule may depend on the script's import order
                    job_log.debug(f"standbys cannot preload {name}: {error}")
            if not had_driver and driver_is_initialised():
                wrong[package] = f"importing {name} initialises the GPU's driver"
            elif _has_new_thread(threads):
                wrong[package] = f"importing {name} starts a thread"
    return {package: why for package, why in wrong.items() if package not in without}


@contextlib.contextmanager
def script_arguments(argv: Sequence[str], readers: dict[str, str]) -> Iterator[None]:
    """Give the modules that are imported meanwhile the script's arguments.

    Some launchers pass each rank its number as an argument. The packages that read such arguments are then added to
    `readers`, with the reason.
    """

    def traced(method: Any) -> Any:
        def read(self: Any, *index: Any) -> Any:
            if index != (0,) and (modules := _being_imported()):
                readers.update(dict.fromkeys(_packages_of(modules), f"{modules[0]} reads the rank's arguments"))
            return method(self, *index)

        return read

    shared = sys.argv
    shared[:] = argv or shared
    if any(word.startswith(("--local_rank", "--local-rank")) for word in shared):
        methods = {name: traced(getattr(list, name)) for name in ("__getitem__", "__iter__")}
        sys.argv = type("Arguments", (list,), methods)(shared)
    try:
        yield
    finally:
        sys.argv = shared


def _packages_of(modules: Sequence[str]) -> set[str]:
    return {one.partition(".")[0] for one in modules} - sys.stdlib_module_names - {"__main__", "holdfast"}


def repeat_effects() -> None:
    """In a fork that has received its rank's environment, do what importing the preloaded modules would have done."""
    for name, (initial, value) in _SET_ON_IMPORT.items():
        if os.environ.get(name) in (initial, None):  # otherwise the launcher has set it for this rank
            os.environ[name] = value
    for name in RANK_READERS.keys() & sys.modules.keys():
        sys.modules[name].rank_zero_only.rank = int(os.environ.get(RANK_READERS[name], "0"))


def driver_is_initialised() -> bool:
    """Whether torch has used its accelerator, or any library has opened the driver, which torch does not notice."""
    torch: Any = sys.modules.get("torch")
    accelerator = accelerator_type() if torch is not None else None
    if accelerator is not None and getattr(torch.get_device_module(accelerator), "is_initialized", bool)():
        return True
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/self/fd/{number}") in DRIVER_FILES:
                return True
    return False


def _threads() -> set[str]:
    """The ids of this process's threads, except for those that a fork is known not to need."""
    found = set()
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(OSError):  # it has ended
            if Path("/proc/self/task", thread, "comm").read_text().strip() not in FORK_SAFE_THREADS:
                found.add(thread)
    return found


def _has_new_thread(before: set[str]) -> bool:
    """Whether a new thread would be missing in a fork. OpenBLAS stops its own for a fork, and restarts them later."""
    if _threads() <= before:
        return False
    child = os.fork() or os._exit(0)
    os.kill(child, signal.SIGKILL)  # it may be stuck in a fork handler
    os.waitpid(child, 0)
    until = time.monotonic() + THREAD_END_S
    while not _threads() <= before and time.monotonic() < until:
        time.sleep(0.005)
    return not _threads() <= before


@contextlib.contextmanager
def _readers_of(own: Collection[str]) -> Iterator[dict[str, str]]:
    """Collect the packages that ask for a variable in PER_RANK or `own` by name while they are being imported.

    Copying the whole environment does not count. Libraries do that on import to run another program. Neither does
    torch's count of the GPUs, if all ranks see the same ones: moving a rank to a spare GPU changes only their order.
    """
    variables = PER_RANK.union(own)
    readers: dict[str, str] = {}
    listed: list[str] = []  # os.environ decodes its keys, so a name from an iteration is a distinct object
    kind: Any = type(os.environ)
    read, iterate = kind.__getitem__, kind.__iter__

    def traced_read(self: Any, name: str) -> Any:
        if name in variables and not any(name is one for one in listed):
            modules = _being_imported()
            is_shared = name == VISIBLE and name not in own and _is_counting_gpus()
            if modules and modules[0] not in RANK_READERS and not is_shared:
                readers.update(dict.fromkeys(_packages_of(modules), f"{modules[0]} reads {name}"))
        return read(self, name)

    def traced_iterate(self: Any) -> Iterator[str]:
        names = list(iterate(self))
        listed.extend(name for name in names if name in variables)
        return iter(names)

    with _environ_patched(__getitem__=traced_read, __iter__=traced_iterate):
        yield readers


@contextlib.contextmanager
def _writes_recorded() -> Iterator[None]:
    """Record the variables that are set meanwhile, for repeat_effects()."""
    names: set[str] = set()
    kind: Any = type(os.environ)

    def traced(method: Any) -> Any:
        def write(self: Any, key: str, value: str) -> Any:
            names.add(key)
            return method(self, key, value)

        return write

    with _environ_patched(__setitem__=traced(kind.__setitem__), setdefault=traced(kind.setdefault)):
        yield
    _SET_ON_IMPORT.update({name: (_INITIAL.get(name), os.environ[name]) for name in names if name in os.environ})


@contextlib.contextmanager
def _environ_patched(**methods: Any) -> Iterator[None]:
    kind = type(os.environ)
    originals = {name: getattr(kind, name) for name in methods}
    try:
        for name, method in methods.items():
            setattr(kind, name, method)
        yield
    finally:
        for name, method in originals.items():
            setattr(kind, name, method)


def _is_counting_gpus() -> bool:
    return any(
        frame.f_globals.get("__name__") == "torch.cuda" and frame.f_code.co_name in ("device_count", "is_available")
        for frame, _ in traceback.walk_stack(sys._getframe())
    )


def _being_imported() -> list[str]:
    """The modules that are being imported on the current call stack, the innermost first."""
    found, frame = [], sys._getframe(1)
    while frame.f_back is not None:
        frame = frame.f_back
        if frame.f_code.co_name == "<module>":
            found.append(str(frame.f_globals.get("__name__")))
    return found
