"""Finds the places where the source replaces a part of another package."""

import ast
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
ANY = "*"
"""Stands for a name that is computed."""
MAKERS = {"partial", "type", "MethodType", "staticmethod", "property"}
HELPERS = {"replace_until": 2, "_replaced": 1, "call_before": 1, "_observe": 0}
"""Functions that patch a name, and the position of that name among their arguments."""


@cache
def parsed(text):
    return ast.parse(text)


@cache
def nodes_of(tree):
    """All nodes but Load and Store, which are a third of them, and which a rule can read from their parent."""
    return [node for node in ast.walk(tree) if not isinstance(node, ast.expr_context)]


def sources():
    paths = [path for top in ("runtime", "launcher", "ckpt", "proto") for path in sorted((ROOT / top).rglob("*.py"))]
    return {str(path.relative_to(ROOT)): parsed(path.read_text()) for path in paths if path.parent.name != "gen"}


def own_attributes(trees):
    """The attributes that Holdfast's classes declare, and that its other objects may therefore set."""
    found = set()
    for node in (node for tree in trees for node in nodes_of(tree)):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and _is_self(node.value):
            found.add(node.attr)
        elif isinstance(node, ast.ClassDef):
            found |= {item.target.id for item in node.body if isinstance(item, ast.AnnAssign)}
    return found


def patched_names(tree, own=frozenset()):
    """The names to which a module assigns code, or any value if the owner is a foreign module or class."""
    nodes = nodes_of(tree)
    code = {node.name for node in nodes if isinstance(node, (ast.FunctionDef, ast.ClassDef))}
    foreign = {
        (alias.asname or alias.name).partition(".")[0] for node in nodes if _is_foreign(node) for alias in node.names
    }
    untyped = {name for node in nodes if (name := _untyped_name(node))}
    found = set()
    for owner, name, value in (store for node in nodes for store in _stores(node)):
        is_ours = name in own and _root(owner) not in untyped
        is_code = _is_code(value, code) or name[0].isupper()
        if not _is_self(owner) and (_root(owner) in foreign or name == "__class__" or (is_code and not is_ours)):
            found.add(name)
    for node in nodes:
        if isinstance(node, ast.Call) and len(node.args) > (at := HELPERS.get(last_name(node.func), 99)):
            found |= {_text(node.args[at])} - {ANY}
    calls = {last_name(node.func) for node in nodes if isinstance(node, ast.Call)}
    return found | ({ANY} if "replace_everywhere" in calls else set())


def _stores(node):
    """(owner, name, value) for `a.b = c`, `vars(a)["b"] = c` and `setattr(a, "b", c)`."""
    if isinstance(node, ast.Call) and last_name(node.func) == "setattr" and len(node.args) == 3:
        # What a general function is given cannot be seen here, so a computed name always counts.
        name = _text(node.args[1])
        yield node.args[0], name, ast.Lambda(ast.arguments(), node.args[2]) if name == ANY else node.args[2]
    for target in node.targets if isinstance(node, ast.Assign) else ():
        is_paired = isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple)
        for place, value in zip(target.elts, node.value.elts, strict=False) if is_paired else [(target, node.value)]:
            if isinstance(place, ast.Attribute):
                yield place.value, place.attr, value
            elif isinstance(place, ast.Subscript) and ast.unparse(place.value).startswith("vars("):
                yield place.value.args[0], _text(place.slice), value


def _is_code(value, code):
    if isinstance(value, ast.Call):
        return last_name(value.func) in code | MAKERS
    if isinstance(value, ast.NamedExpr):
        return _is_code(value.value, code)
    return isinstance(value, ast.Lambda) or (isinstance(value, ast.Name) and value.id in code)


def _untyped_name(node):
    """A variable or parameter that may hold any library's object."""
    if isinstance(node, (ast.arg, ast.AnnAssign)) and last_name(node.annotation) in ("Any", "ModuleType"):
        return node.arg if isinstance(node, ast.arg) else _root(node.target)
    return ""


def _is_foreign(node):
    if isinstance(node, ast.ImportFrom):
        return not node.level and not node.module.startswith("holdfast")
    return isinstance(node, ast.Import)


def _is_self(node):
    return isinstance(node, ast.Name) and node.id in ("self", "cls")


def _root(node):
    while isinstance(node, ast.Attribute):
        node = node.value
    return getattr(node, "id", "")


def last_name(node):
    return getattr(node, "attr", None) or getattr(node, "id", "")


def _text(node):
    return node.value if isinstance(node, ast.Constant) else ANY
