"""Finds, by static analysis, the environment variables that a script sets before it imports torch.

    os.environ["OMP_NUM_THREADS"] = "2"      Settings(given=[("set", "OMP_NUM_THREADS", "2")])
    os.environ["OMP_NUM_THREADS"] = f(x)     Settings(open="OMP_NUM_THREADS")

torch and its libraries read hundreds of variables once, on import. Ranks are forked from a process that has already
imported them, so that process applies the script's settings first (`apply`). If a value is known only at run time, the
ranks must be fresh processes. Settings made by modules outside the script's folder are not found.
"""

from __future__ import annotations

import ast
import os
import re
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final

# AT_IMPORT is read when torch is imported, LATER by parts of torch that are loaded on demand, and AT_USE when used.
AT_IMPORT: Final = ("OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_", "ATEN_", "DNNL_", "ONEDNN_", "TORCH", "PYTORCH_")
LATER: Final = ("TORCHDYNAMO", "TORCHINDUCTOR", "TORCH_COMPILE", "TORCH_FAKE_TENSOR")
AT_USE: Final = ("TORCHINDUCTOR_CACHE_DIR", "TORCH_NCCL_", "TORCHELASTIC_", "TORCH_EXTENSIONS_DIR", "TORCH_HOME")
_PROTECTS: Final = re.compile(
    rb"^[^#\n]*\bholdfast(\.|[\w.]* import (\([^)]*|.*)\b)(protect|Trainer|accelerate|lightning|transformers)\b", re.M
)
_OPENS_STORE: Final = re.compile(rb"""^[^#\n]*(tcp://|\bTCPStore\(|MASTER_(PORT|ADDR)["']\] *=[^=])""", re.M)

Setting = tuple[str, str, str]  # "set", "default" or "drop"; name; value


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings in the script's order. `open` names a variable whose value is not a constant, if there is one."""

    given: tuple[Setting, ...] = ()
    open: str = ""


def apply(settings: Sequence[Sequence[str]]) -> None:
    """Make the changes to this process's environment that the script will make to its own."""
    for how, name, value in settings:
        if how == "drop":
            os.environ.pop(name, None)
        elif how == "set" or name not in os.environ:
            os.environ[name] = value


def settings_of_program(program: str, *, is_module: bool) -> Settings:
    """Analyse a script or module, and what it imports from its own folder before torch. Nothing is executed."""
    if (source := source_of(program, is_module=is_module)) is None:
        return Settings()
    reader = _Reader(_import_folder(program, source) if is_module else source.parent)
    reader.read(source)
    return Settings(tuple(reader.given), reader.open)


def protects_state(program: str, *, is_module: bool) -> bool:
    """Whether the source of a script or module mentions protect(), Trainer or one of the framework integrations."""
    return _mentions(_PROTECTS, source_of(program, is_module=is_module))


def path_of_program(program: str, *, is_module: bool) -> str:
    """The real path of a script's or module's source."""
    return os.path.realpath(source_of(program, is_module=is_module) or program)


def opens_store(program: str, *, is_module: bool) -> bool:
    """Whether the source chooses the address of its store, so its ranks would not find one that the agent opens.

    The modules that it imports directly from its own folder count as well.
    """
    return _any_mentions(_OPENS_STORE, program, is_module=is_module)


def may_protect_state(program: str, *, is_module: bool) -> bool:
    """Like protects_state(), but the modules that it imports directly from its own folder count as well."""
    return _any_mentions(_PROTECTS, program, is_module=is_module)


def _any_mentions(pattern: re.Pattern[bytes], program: str, *, is_module: bool) -> bool:
    source = source_of(program, is_module=is_module)
    if source is None:
        return False
    files = [source, *_imported_files(source, _import_folder(program, source) if is_module else source.parent)]
    return any(_mentions(pattern, file) for file in files)


def _imported_files(source: Path, folder: Path) -> Iterator[Path]:
    """The files in `folder` that the absolute imports of `source` may refer to, apart from torch and Holdfast."""
    try:
        nodes = ast.walk(ast.parse(source.read_bytes())) if source.is_file() else iter(())
    except (OSError, SyntaxError, ValueError, RecursionError):
        return  # running the script reports the error
    for parts in {tuple(name.split(".")) for node in nodes for level, name in _imports(node) if not level}:
        for count in range(1, len(parts) + 1) if parts[0] not in ("torch", "holdfast") else ():
            module = folder.joinpath(*parts[:count])
            yield from (module.with_suffix(".py"), module / "__init__.py")


def _import_folder(module: str, source: Path) -> Path:
    """The folder in which `python -m module` found the top-level package of `source`."""
    return source.parents[module.count(".") + (source.name == "__main__.py")]


def _mentions(pattern: re.Pattern[bytes], source: Path | None) -> bool:
    try:
        return source is not None and source.is_file() and pattern.search(source.read_bytes()) is not None
    except OSError:
        return False


def source_of(name: str, *, is_module: bool) -> Path | None:
    """The file that `python name` or `python -m name` runs."""
    if not is_module:
        return Path(name)
    folders = [*([] if sys.flags.safe_path else [os.getcwd()]), *sys.path]
    origin: str | None = None
    for part in name.split("."):
        spec = PathFinder.find_spec(part, folders)
        if spec is None:
            return None
        origin, folders = spec.origin, list(spec.submodule_search_locations or ())
    return Path(folders[0], "__main__.py") if folders else Path(origin) if origin else None


class _Reader:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.given: list[Setting] = []
        self.open = ""
        self._loaded = False  # whether the script has imported torch at this point
        self._seen: set[Path] = set()

    def read(self, path: Path) -> None:
        """Analyse the top level of a file."""
        if path in self._seen:
            return
        self._seen.add(path)
        try:
            body = ast.parse(path.read_bytes()).body
        except (OSError, SyntaxError, ValueError, RecursionError):
            return  # running the script reports the error
        for statement in body:
            plain = list(_changes(statement)) if isinstance(statement, (ast.Assign, ast.Expr, ast.Delete)) else []
            for change in plain:
                self._take(change)
            for node in ast.walk(statement):
                if not plain:  # a change inside a function or a condition may or may not be executed
                    for _, name, _ in _changes(node):
                        self._take(("set", name, None))
                for level, name in _imports(node):
                    self._follow(name, path.parents[level - 1] if level else self._folder)

    def _follow(self, name: str, folder: Path) -> None:
        if name.split(".")[0].startswith(("torch", "holdfast")):
            self._loaded = True
        for part in name.split("."):
            folder = folder / part
            for file in (folder.with_suffix(".py"), folder / "__init__.py"):
                if not self._loaded and file.is_file():
                    self.read(file)

    def _matters(self, name: str) -> bool:
        return name.startswith(LATER if self._loaded else AT_IMPORT) and not name.startswith(AT_USE)

    def _take(self, change: tuple[str, str, str | None]) -> None:
        how, name, value = change
        if not self._matters(name):
            return
        if value is None:
            self.open = self.open or name
        else:
            self.given.append((how, name, value))


def _imports(node: ast.AST) -> list[tuple[int, str]]:
    """The modules that a statement may import, as (relative level or 0, dotted name)."""
    if isinstance(node, ast.Import):
        return [(0, alias.name) for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        above = f"{node.module}." if node.module else ""
        return [(node.level, above + alias.name) for alias in node.names]
    return []


def _changes(node: ast.AST) -> Iterator[tuple[str, str, str | None]]:
    """The changes that a node makes to os.environ, as (how, name, value). The value is None if not a constant."""
    if isinstance(node, ast.Expr):
        yield from _changes(node.value)
    elif isinstance(node, (ast.Assign, ast.Delete)):
        value = _text(node.value) if isinstance(node, ast.Assign) else ""
        for target in node.targets:
            if isinstance(target, ast.Subscript) and _is_environment(target.value):
                yield ("set" if isinstance(node, ast.Assign) else "drop"), _text(target.slice) or "", value
    elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
        given = [_text(argument) for argument in node.args]
        if node.func.attr == "putenv" and len(given) == 2:
            yield "set", given[0] or "", given[1]
        elif not _is_environment(node.func.value):
            return
        elif node.func.attr == "setdefault" and len(given) == 2:
            yield "default", given[0] or "", given[1]
        elif node.func.attr == "pop" and given:
            yield "drop", given[0] or "", ""
        elif node.func.attr == "update":
            pairs = [(keyword.arg or "", keyword.value) for keyword in node.keywords]
            for table in node.args:
                if isinstance(table, ast.Dict):
                    pairs += [(_text(key) or "", one) for key, one in zip(table.keys, table.values, strict=True)]
            for name, given_value in pairs:
                yield "set", name, _text(given_value)


def _is_environment(node: ast.AST) -> bool:
    return (isinstance(node, ast.Attribute) and node.attr == "environ") or (
        isinstance(node, ast.Name) and node.id == "environ"
    )


def _text(node: ast.AST | None) -> str | None:
    """The value of a string constant or of str(constant), or None for any other expression."""
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "str" and len(node.args) == 1:
        node = node.args[0]
        return str(node.value) if isinstance(node, ast.Constant) else None
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else None
