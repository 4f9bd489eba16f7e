"""The tables in runtime/base/compat list every private name that the source uses in another library."""

import ast
import re
from pathlib import Path

from holdfast.runtime.base.compat import framework_tables, torch_table
from holdfast.runtime.base.compat.library import Library
from holdfast.runtime.base.compat.other_names import INTERPRETER, OTHER_NAMES
from holdfast.runtime.protect.frameworks import tables

from support.patch_sites import nodes_of, parsed

ROOT = Path(__file__).parents[3]
LIBRARIES = [one for one in (torch_table.TORCH, *vars(framework_tables).values()) if isinstance(one, Library)]
LIBRARIES += tables.LIBRARIES
OUTSIDE_THE_TABLES = {name for names in OTHER_NAMES.values() for name in names.split()}


def private_names(tree):
    """The private names that a module reads from objects other than `self`, and those that it defines."""
    used, defined = set(), set()
    for node in nodes_of(tree):
        if isinstance(node, ast.Attribute):
            is_own = isinstance(node.value, ast.Name) and node.value.id in ("self", "cls")
            (defined if is_own else used).add(node.attr)
        elif isinstance(node, ast.ImportFrom) and not node.level and not node.module.startswith("holdfast"):
            used |= {alias.name for alias in node.names}
        elif isinstance(node, (ast.FunctionDef, ast.ClassDef)):
            defined.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            defined.add(node.id)
    return {name for name in used if re.match(r"_[a-zA-Z]", name)}, defined


def test_every_private_name_of_another_library_is_in_its_table():
    paths = [path for top in ("runtime", "launcher", "ckpt") for path in (ROOT / top).rglob("*.py")]
    found = [private_names(parsed(path.read_text(encoding="utf-8"))) for path in paths]
    used, defined = (set().union(*column) for column in zip(*found, strict=True))
    uses = [use for library in (*LIBRARIES, INTERPRETER) for use in library.uses]
    listed = {word for use in uses for word in re.findall(r"\w+", f"{use.owner} {use.names}")}
    assert "_pre_forward" in used
    assert used - defined - listed - OUTSIDE_THE_TABLES == set()


def test_the_manual_states_the_tested_range_of_every_library():
    page = (ROOT / "docs" / "reference" / "compatibility.md").read_text().lower()
    ranges = {one.name: (one.oldest, one.newest) for one in LIBRARIES} | {"python": torch_table.PYTHON}
    for name, (oldest, newest) in ranges.items():
        assert f"| {name.replace('.', ' ')} | {oldest} | {newest} |" in page


def test_make_test_versions_installs_both_ends_of_every_range():
    for end in ("oldest", "newest"):
        pins = "".join(path.read_text() for path in (ROOT / "tests" / "versions").glob(f"{end}.*"))
        for library in LIBRARIES:
            if library.name not in ("trl", "datasets", "torchtitan"):  # Only one release is tested.
                assert re.search(rf"{library.name}=={getattr(library, end)}\.", pins), (end, library.name)
