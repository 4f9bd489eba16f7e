"""The code that this process runs: digests of the program's imported files, and the versions of its libraries.

A file is read when it is imported, because users edit the files of a running job for their next experiment. Files are
named relative to the script, so a project may move, and hosts may keep it in different places.
"""

import contextlib
import functools
import hashlib
import os
import re
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final

from ..compat.import_hooks import observe_imports
from ..compat.own_code import is_installed, is_own, module_value, module_variables
from .file_times import is_since

SCRIPT: Final = "__main__"
"""The name of the script's own file, which stays the script if it is renamed."""
_SEARCHES: Final = 8
"""Libraries look for absent packages in every step. If such a module appears later, files() reads it."""
_GENERATED: Final = ("torch.", "_remote_module", "__triton", "__mp_main__", "transformers_modules.")
_CACHE: Final = re.compile(r"\.[^.].*|(.*(compiled|triton|inductor|hf|jit).)?caches?|torchinductor_.*|\w+--.+")
"""The folders in which compilers and the Hugging Face Hub keep modules."""


@dataclass
class _Reads:
    """What this process has read, by absolute path."""

    began: float = float("inf")
    digests: dict[str, str] = field(default_factory=dict)
    written_since: set[str] = field(default_factory=set)
    """These were written after the program began, mostly by the program itself, and may differ between processes."""
    misses: dict[str, int] = field(default_factory=dict)
    """How often each module has not been found among them."""


_reads = _Reads()


def watch_imports() -> None:
    """Read each file of the program when it is imported from now on."""
    observe_imports(_before_import)


def program_begins() -> None:
    """Call before the script runs."""
    _reads.began = time.time()
    watch_imports()


def note_script(path: str, source: bytes) -> None:
    """Record the source of the script, which is not imported."""
    _reads.digests[os.path.abspath(path)] = _digest(source)


def _before_import(name: str, folders: Sequence[str] | None) -> None:
    if _reads.misses.get(name, 0) > _SEARCHES or name.partition(".")[0] == "holdfast":
        return
    own_folders = [folder for folder in folders or sys.path if not is_installed(str(folder))]
    with contextlib.suppress(ImportError, LookupError, AttributeError, TypeError, ValueError):  # The import reports it.
        spec = PathFinder.find_spec(name, own_folders)
        if spec is None:
            _reads.misses[name] = _reads.misses.get(name, 0) + 1
        elif spec.origin and not is_installed(spec.origin):
            _read(os.path.abspath(spec.origin))


def _read(path: str) -> None:
    _reads.digests[path] = digest_on_disk(path)
    with contextlib.suppress(OSError):
        if is_after_start(path, os.stat(path).st_mtime):
            _reads.written_since.add(path)


def is_after_start(path: str, modified: float) -> bool:
    """Whether a file with this time was written while the program ran."""
    return is_since(path, modified, _reads.began) and not is_since(path, modified, time.time() + 1)


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:12]


def digest_on_disk(path: str) -> str:
    """The digest of a file as it is now. Empty if it cannot be read."""
    with contextlib.suppress(OSError):
        return _digest(Path(path).read_bytes())
    return ""


def own_paths() -> dict[str, str]:
    """The absolute path of each imported source file of the program."""
    paths = {}
    for name in list(sys.modules):
        if is_own(name) and not name.startswith(_GENERATED) and type(path := module_value(name, "__file__")) is str:
            paths[name] = _absolute(path)
    folder = os.path.dirname(_script())
    return {name: path for name, path in paths.items() if name == SCRIPT or is_source(os.path.relpath(path, folder))}


def mentions(pattern: bytes) -> bool:
    """Whether one of the program's imported files has a match, or cannot be read."""
    with contextlib.suppress(OSError):
        return any(re.search(pattern, Path(path).read_bytes()) for path in own_paths().values())
    return True


def is_source(name: str) -> bool:
    """Whether a file, named as in files(), is the project's source. Two builds of the same source may differ."""
    return name == SCRIPT or (name.endswith(".py") and not any(map(_CACHE.fullmatch, name.split(os.sep)[:-1])))


@functools.cache
def _absolute(path: str) -> str:
    """The script may change its working directory later."""
    return os.path.abspath(path)


def _script() -> str:
    path = module_value(SCRIPT, "__file__")
    return _absolute(path) if isinstance(path, str) else _absolute(SCRIPT)


def path_of(name: str) -> str:
    """The absolute path of a file with this name in files()."""
    return _script() if name == SCRIPT else os.path.normpath(os.path.join(os.path.dirname(_script()), name))


def shown(name: str) -> str:
    """The name of a file in a message."""
    return os.path.basename(_script()) if name == SCRIPT else name


def files(*, also_new: bool = False) -> dict[str, str]:
    """The digest of each imported file. `also_new` includes those that were written after the program began."""
    found = {}
    for module, path in own_paths().items():
        if path not in _reads.digests:
            _read(path)
        if also_new or path not in _reads.written_since:
            name = SCRIPT if module == SCRIPT else os.path.relpath(path, os.path.dirname(_script()))
            found[name] = _reads.digests[path]
    return found


def is_outdated(loaded: Mapping[str, str]) -> bool:
    """Whether a new process would read other code than `loaded`, which is a result of files()."""
    return any(digest_on_disk(path_of(name)) != digest for name, digest in loaded.items())


def libraries() -> dict[str, str]:
    """The version of Python and of each imported library that has one."""
    found = {"Python": sys.version.split()[0]}
    for name in list(sys.modules):
        if type(name) is not str or "." in name or name in sys.stdlib_module_names or is_own(name):
            continue
        version = module_variables(name).get("__version__")
        if text := str.__str__(version) if issubclass(type(version), str) else _distributions().get(name.lower()):
            found[name] = text
    return found


@functools.cache
def _distributions() -> dict[str, str]:
    parts = (name.rpartition("-") for name in reversed(installed()))
    return {name.lower(): version for name, _, version in parts}


def installed() -> list[str]:
    """NAME-VERSION of each distribution, in the order of sys.path. setuptools adds its own when it is imported."""
    folders = [Path(folder) for folder in sys.path if os.path.basename(folder) != "_vendor"]
    return [path.stem for folder in folders for path in folder.glob("*.dist-info")]
