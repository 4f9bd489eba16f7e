"""Finds the names of torch that the source uses and a release lacks.

A name in a module is followed through imports, local aliases and torch.get_device_module(). The type of any other
object may be unknown, even to mypy, so its attribute counts as missing if a device class has it in one release but not
in this one. A name that its function tests with hasattr() or reads with getattr() is never missing.
"""

import ast
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from support.patch_sites import parsed
from support.torch_stubs import Release

PACKAGES = ("ckpt", "examples", "launcher", "proto", "runtime")
COMMON_WORDS = {"abort", "check", "clone", "index", "name", "names", "rename", "split", "timeout"}
"""A device class has gained or lost each of these, but so many other objects have them that they are not checked."""
NOT_IN_STUBS = {"torch._C._cuda_hasPrimaryContext", "torch._C._distributed_c10d._create_work_from_future"}
"""Some stubs omit these functions. `make test-versions` imports each release and finds them."""
_NEEDED = (ast.Import, ast.ImportFrom, ast.Assign, ast.AnnAssign, ast.NamedExpr, ast.Call, ast.Attribute)


@dataclass(frozen=True, order=True)
class Reference:
    """One use of a name."""

    site: str
    """The file, a colon and the function, if there is one."""
    owner: str
    """The dotted name of the object in torch that has the name. Empty if that is unknown."""
    name: str
    is_tested: bool = False
    """Whether the function passes this name to hasattr()."""


def references(path: str, tree: ast.Module) -> set[Reference]:
    """The names that a file imports from torch, and the attributes that it uses of objects that may be torch's."""
    found = set()
    imported = {}
    scopes = [*_scopes(tree.body)]
    for node in (node for _, nodes in scopes for node in nodes):
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.partition(".")[0]
                imported[alias.asname or top] = alias.name if alias.asname else top
                found |= _steps(f"{path}:", alias.name)
        elif isinstance(node, ast.ImportFrom):
            for alias in node.names:
                dotted = f"{'.' * node.level}{node.module}.{alias.name}"
                imported[alias.asname or alias.name] = dotted
                found |= _steps(f"{path}:", dotted)
    aliases = _with_aliases(imported, [node for name, nodes in scopes if not name for node in nodes])
    for name, nodes in scopes:
        found.update(_attributes(f"{path}:{name}", nodes, _with_aliases(aliases, nodes)))
    return found


def _steps(site: str, dotted: str) -> set[Reference]:
    parts = dotted.split(".")
    lengths = range(1, len(parts)) if parts[0] == "torch" else ()
    return {Reference(site, ".".join(parts[:length]), parts[length]) for length in lengths}


def _scopes(body: Iterable[ast.stmt]) -> Iterator[tuple[str, list[ast.AST]]]:
    for statement in body:
        if isinstance(statement, ast.ClassDef):
            yield from _scopes([*statement.bases, *statement.body])
        else:
            yield getattr(statement, "name", ""), [node for node in ast.walk(statement) if isinstance(node, _NEEDED)]


def _dotted(node: ast.expr | None, aliases: Mapping[str, str]) -> str:
    """The imported object that an expression names, or an empty string."""
    if isinstance(node, ast.Name):
        return aliases.get(node.id, "")
    if isinstance(node, ast.Attribute) and (owner := _dotted(node.value, aliases)):
        return f"{owner}.{node.attr}"
    if isinstance(node, ast.Call) and _dotted(node.func, aliases) == "torch.get_device_module":
        return "torch.cuda"
    return ""


def _with_aliases(outer: Mapping[str, str], nodes: Iterable[ast.AST]) -> dict[str, str]:
    aliases = dict(outer)
    for node in nodes:
        if isinstance(node, (ast.Assign, ast.AnnAssign, ast.NamedExpr)):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if isinstance(target, ast.Name) and (dotted := _dotted(node.value, aliases)).startswith("torch."):
                aliases[target.id] = dotted
    return aliases


def _attributes(site: str, nodes: list[ast.AST], aliases: Mapping[str, str]) -> Iterator[Reference]:
    calls = (node for node in nodes if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "hasattr")
    tested = {getattr(call.args[1], "value", None) for call in calls}
    yield from (Reference(site, "", name, is_tested=True) for name in tested if name)
    for node in nodes:
        if not isinstance(node, ast.Attribute) or node.attr in tested or getattr(node.value, "id", "") == "self":
            continue
        owner = _dotted(node.value, aliases)
        if owner.partition(".")[0] == "torch" or not owner:
            yield Reference(site, owner, node.attr)


@cache
def used(root: Path) -> frozenset[Reference]:
    """The references of a checkout. Only a rank's code, and code that calls an accelerator, has device objects."""
    found = set()
    for path in (path for top in PACKAGES for path in (root / top).rglob("*.py")):
        name = str(path.relative_to(root))
        text = path.read_text()
        if name.startswith("runtime/") or re.search(r"torch\.(accelerator|cuda|get_device_module)", text):
            found |= references(name, parsed(text))
        elif re.search(r"(import|from) torch\b", text):
            found |= {use for use in references(name, parsed(text)) if use.owner}
    return frozenset(found)


def missing(uses: Iterable[Reference], release: Release, others: Iterable[Release]) -> set[Reference]:
    """The references that `release` may not satisfy."""
    shared = ((other, owner) for other in others for owner in other.classes.keys() & release.classes.keys())
    members = {name for other, owner in shared for name in other.classes[owner] - release.classes[owner]} - COMMON_WORDS

    def is_missing(use: Reference) -> bool:
        if use.owner in release.modules:
            return use.name not in release.modules[use.owner] and f"{use.owner}.{use.name}" not in NOT_IN_STUBS
        return use.name in members

    return {use for use in uses if not use.is_tested and not use.name.startswith("__") and is_missing(use)}
