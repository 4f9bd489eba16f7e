"""Observes the variables with which the first ranks import torch, so that the fork server can do the same.

    a fresh rank      ImportObserver    writes what the script had changed when each library was imported
    the agent         observed()        returns what the ranks of its host agree on
    the fork server   import_with()     imports each library with those changes

torch and its libraries read hundreds of variables only once. A rank is never forked before these are known.
"""

import contextlib
import ctypes
import importlib
import itertools
import json
import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.runtime.base.compat.import_hooks import after_import
from holdfast.runtime.base.repeat import setup

_KERNELS: Final = ("OMP_", "MKL_", "ATEN_", "DNNL_", "ONEDNN_")  # Some are read by the first tensor operation.
_NUMPY: Final = (*_KERNELS, "GOMP_", "KMP_", "OPENBLAS_", "GOTO_", "BLIS_", "NPY_")
_COMPILER: Final = ("TORCHDYNAMO", "TORCHINDUCTOR", "TORCH_COMPILE", "TORCH_FAKE_TENSOR")
READ_ONCE: Final = {
    "numpy": _NUMPY,
    "torch": (*_NUMPY, "TORCH", "PYTORCH_"),
    "torch._dynamo": (*_KERNELS, *_COMPILER),
    "torch._inductor.config": (*_KERNELS, *_COMPILER),
}
"""The prefixes of the variables that matter for each module, in the order of import."""
AT_USE: Final = ("TORCHINDUCTOR_CACHE_DIR", "TORCH_NCCL_", "TORCHELASTIC_", "TORCH_EXTENSIONS_DIR", "TORCH_HOME")
CPUS: Final = "its CPU affinity"
"""Stands for a variable if a script binds itself to CPUs before OpenMP counts them, which a fork cannot repeat."""

Settings = dict[str, dict[str, str | None]]
"""For each module, the variables that the script had changed when it was imported. None means removed."""


class ImportObserver:
    """Records the Settings of this process in a private folder of the host."""

    def __init__(self, folder: str) -> None:
        self._pid = os.getpid()
        self._path = Path(folder, f"imports-{self._pid}.json")
        self._initial = _c_environment()
        self._cpus = os.sched_getaffinity(0)
        self._settings: Settings = {}

    def install(self) -> None:
        """Start observing. A module that the setup does not import gets the variables at the setup's end."""
        after_import({module: partial(self._record, module) for module in READ_ONCE})
        for module in READ_ONCE:
            setup.at_joining(partial(self._record, module))

    def _record(self, module: str, *_: object) -> None:
        if module in self._settings or os.getpid() != self._pid:
            return
        now = _c_environment()
        changed = {name for name, _ in now.items() ^ self._initial.items() if not name.startswith(AT_USE)}
        self._settings[module] = {name: now.get(name) for name in changed if name.startswith(READ_ONCE[module])}
        if module == "torch" and "OMP_NUM_THREADS" not in now and os.sched_getaffinity(0) != self._cpus:
            self._settings[module][CPUS] = ""
        with contextlib.suppress(OSError):
            self._path.with_suffix(".partial").write_text(json.dumps(self._settings))
            self._path.with_suffix(".partial").replace(self._path)


def _c_environment() -> dict[str, str]:
    """The variables as C libraries see them. os.environ lacks those from os.putenv()."""
    table = ctypes.POINTER(ctypes.c_char_p).in_dll(ctypes.CDLL(None), "environ")
    entries = itertools.takewhile(bool, (table[index] for index in itertools.count()))
    return {name: value for name, _, value in (os.fsdecode(entry).partition("=") for entry in entries)}


def read_records(folder: str) -> list[Settings]:
    """The records of the processes that have got as far as torch."""
    records = []
    for path in Path(folder).glob("imports-*.json"):
        with contextlib.suppress(OSError, ValueError):
            records.append(json.loads(path.read_text()))
    return [record for record in records if "torch" in record]


def observed(records: Sequence[Settings]) -> tuple[Settings, set[str]]:
    """The settings for the fork server, and the variables for which no single value suits all ranks."""
    settings: Settings = {}
    conflicts: set[str] = set()
    for record in records:
        for module, changes in record.items():
            conflicts |= {name for name, _ in settings.setdefault(module, changes).items() ^ changes.items()}
            conflicts |= changes.keys() & {CPUS}
    return {module: changes for module, changes in settings.items() if changes}, conflicts


def import_with(settings: Settings) -> None:
    """Import the libraries as the ranks did."""
    initial = dict(os.environ)
    names = {name for changes in settings.values() for name in changes}
    for module in READ_ONCE if settings else ():
        for name in [name for name in names if name.startswith(READ_ONCE[module])]:
            if (value := settings.get(module, {}).get(name, initial.get(name))) is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        with contextlib.suppress(ImportError):  # The ranks report it.
            importlib.import_module(module)
