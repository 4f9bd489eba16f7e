"""The conventions of the source that ruff and import-linter cannot check (see pyproject.toml for those).

Each rule is a function that takes a module and lists its violations. The first tests give each rule a module that
violates it, so that a rule that stops detecting anything is noticed.
"""

import ast
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Final

import grimp
import pytest

from support.patch_sites import last_name, nodes_of, parsed

ROOT: Final = Path(__file__).parents[3]
PACKAGES: Final = ("launcher", "runtime", "ckpt", "proto")
PUBLIC: Final = "runtime/public/"
SHARED: Final = "holdfast.benchmarks.testing."
"""The utilities that tests and benchmarks have in common."""
PICKLES: Final = frozenset({"pickle", "_pickle", "cPickle", "cloudpickle", "dill", "shelve", "marshal"})
UNPICKLER: Final = "holdfast.ckpt.formats.pickles.unpickle"  # restricted to plain values
SEAM: Final = frozenset(
    {
        "holdfast.runtime.base.device.backend",
        "holdfast.runtime.base.compat.accelerator",
        "holdfast.runtime.trainer.comm.data_plane",
        "holdfast.launcher.agent.gpus",
    }
)
"""The modules that may use accelerator APIs."""
ACCELERATORS: Final = frozenset({"cuda", "is_cuda", "is_cpu", "pin_memory"})
OPTIONAL: Final = "memfd_|MFD_|pidfd_|PIDFD_|P_PIDFD|F_SEAL_|F_ADD_SEALS|F_GET_SEALS"
EVERYTHING: Final = frozenset({"Exception", "BaseException"})
Names = list[tuple[str, ast.AST]]


@dataclass(frozen=True)
class Module:
    """One source file. `name` is its import name, and `package` is true for an __init__.py."""

    name: str
    text: str
    path: str = "example.py"
    package: bool = False

    @property
    def tree(self) -> ast.Module:
        return parsed(self.text)

    @property
    def root(self) -> str:
        """The top-level package, such as `runtime` for holdfast.runtime.x. Empty for an example."""
        parts = self.name.split(".")
        return parts[1] if parts[0] == "holdfast" and len(parts) > 1 else ""

    def at(self, node: ast.AST, what: str) -> str:
        return f"{self.path}:{getattr(node, 'lineno', 1)}: {what}"


@cache
def packages() -> list[Module]:
    """Every module of the four packages, except generated code."""
    return [
        _read(path, f"holdfast.{'.'.join(path.relative_to(ROOT).with_suffix('').parts)}")
        for root in PACKAGES
        for path in sorted((ROOT / root).rglob("*.py"))
        if path.parent != ROOT / "proto" / "gen"
    ]


def examples() -> list[Module]:
    return [_read(path, path.stem) for path in sorted((ROOT / "examples").glob("*.py"))]


def _read(path: Path, name: str) -> Module:
    package = path.name == "__init__.py"
    shown = str(path.relative_to(ROOT))
    return Module(name.removesuffix(".__init__"), path.read_text(encoding="utf-8"), shown, package)


# ---- what a module imports ------------------------------------------------------------------------------


def imported(module: Module) -> Names:
    """Absolute names that the module imports, anywhere in it, by any spelling that ast can see."""
    found: Names = []
    for node in nodes_of(module.tree):
        if isinstance(node, ast.Import):
            found += [(alias.name, node) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = _resolved(module, node)
            found += [(f"{base}.{alias.name}".strip("."), node) for alias in node.names]
        elif isinstance(node, ast.Call) and last_name(node.func).endswith(("import_module", "__import__")):
            target = node.args[0] if node.args else None
            if isinstance(target, ast.Constant) and isinstance(target.value, str):
                found.append((target.value, node))
    return found


def _resolved(module: Module, node: ast.ImportFrom) -> str:
    """The absolute module name that `from ..x` refers to in this module."""
    if not node.level:
        return node.module or ""
    parts = module.name.split(".")
    up = node.level - (1 if module.package else 0)
    parts = parts[: len(parts) - up] if up else parts
    return ".".join([*parts, *([node.module] if node.module else [])])


# ---- the rules --------------------------------------------------------------------------------------------


def path_edits(module: Module) -> list[str]:
    """Additions to sys.path."""
    calls = [node.func for node in nodes_of(module.tree) if isinstance(node, ast.Call)]
    found = [node for node in calls if ast.unparse(node) in ("sys.path.insert", "sys.path.append", "sys.path.extend")]
    stores = [node for node in nodes_of(module.tree) if isinstance(getattr(node, "ctx", None), ast.Store)]
    found += [node for node in stores if isinstance(node, ast.expr) and re.match(r"sys\.path\b", ast.unparse(node))]
    return [module.at(node, "edits sys.path") for node in found]


def crossed_imports(module: Module) -> list[str]:
    """Imports between tests and benchmarks, and imports of a test file."""
    others = ("holdfast.benchmarks.",) if module.path.startswith("tests/") else ("support.", "long.", "tests.")
    if module.path.startswith("benchmarks/tests/"):  # tests of the benchmarks, which are not installed with them
        others = ("long.", "tests.")
    return [
        module.at(node, f"imports {name}")
        for name, node in imported(module)
        if (f"{name}.".startswith(others) and not name.startswith(SHARED)) or re.search(r"(^|\.)test_\w+(\.|$)", name)
    ]


def spelt_wrong(module: Module) -> list[str]:
    """Imports that are absolute inside a package or relative across packages, which make mypy see classes twice."""
    if module.path.startswith(PUBLIC):
        return []  # installed as `holdfast` itself, one level up
    found = []
    for node in nodes_of(module.tree):
        if isinstance(node, ast.ImportFrom):
            inside = _resolved(module, node).split(".")[:2] == ["holdfast", module.root]
            if inside != bool(node.level):
                rule = "relative inside a package" if inside else "absolute across packages"
                found.append(module.at(node, f"{ast.unparse(node)}: imports are {rule}"))
    return found


def undocumented(module: Module) -> list[str]:
    return [] if ast.get_docstring(module.tree) else [module.at(module.tree, "does not open with a docstring")]


def hidden_errors(module: Module) -> list[str]:
    """`except Exception: pass` in any spelling: nothing but pass, ... or continue, or suppress(Exception)."""
    found = []
    for node in nodes_of(module.tree):
        if isinstance(node, ast.ExceptHandler):
            names = {ast.unparse(n) for n in ast.walk(node.type)} if node.type is not None else EVERYTHING
            if names & EVERYTHING and all(_does_nothing(statement) for statement in node.body):
                found.append(module.at(node, "a handler of every error that does nothing"))
        elif (
            isinstance(node, ast.Call)
            and last_name(node.func).endswith("suppress")
            and {ast.unparse(argument) for argument in node.args} & EVERYTHING
        ):
            found.append(module.at(node, "suppresses every error"))
    return found


def _does_nothing(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.Expr):
        return isinstance(statement.value, ast.Constant)
    return isinstance(statement, (ast.Pass, ast.Continue))


def optional_calls(module: Module) -> list[str]:
    """Uses of the names that some Python builds lack."""
    found = []
    for node in nodes_of(module.tree):
        word = node.attr if isinstance(node, ast.Attribute) else node.name if isinstance(node, ast.alias) else ""
        script = node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""
        if (word and re.match(OPTIONAL, word)) or (script and re.search(rf"\b(os|signal|fcntl)\.({OPTIONAL})", script)):
            found.append(module.at(node, "not every Python build has this name: use proto/linux.py instead"))
    return found


def knows_accelerators(module: Module) -> list[str]:
    """Uses of torch's accelerator APIs outside the modules in SEAM."""
    found = []
    for node in nodes_of(module.tree) if module.name not in SEAM else ():
        word = node.attr if isinstance(node, ast.Attribute) else node.arg if isinstance(node, ast.keyword) else ""
        if word in ACCELERATORS or (isinstance(node, ast.Constant) and node.value == "cuda"):
            found.append(module.at(node, f"{word or node.value}: use runtime/base/device/backend.py instead"))
    return found


def pickles(module: Module) -> list[str]:
    if module.name == UNPICKLER:
        return []
    return [module.at(node, f"imports {name}") for name, node in imported(module) if name.split(".")[0] in PICKLES]


# ---- each rule detects a violation -------------------------------------------------------------------------

Rule = Callable[[Module], list[str]]


def _broken(text: str, name: str = "holdfast.ckpt.memory.arena") -> Module:
    return Module(name, text)


@pytest.mark.parametrize(
    ("rule", "text"),
    [
        (spelt_wrong, "from holdfast.ckpt import pieces"),
        (spelt_wrong, "from ...proto import plan"),
        (undocumented, "import ast"),
        (hidden_errors, "try:\n    f()\nexcept Exception:\n    pass"),
        (hidden_errors, "try:\n    f()\nexcept:\n    ..."),
        (
            hidden_errors,
            "while 1:\n    try:\n        f()\n    except (OSError, BaseException):\n        continue",
        ),
        (hidden_errors, "with contextlib.suppress(Exception):\n    f()"),
        (optional_calls, "system.pidfd_open(1)"),
        (optional_calls, "from fcntl import F_ADD_SEALS"),
        (optional_calls, "SCRIPT = 'os' '.memfd_create(name)'"),
        (knows_accelerators, "torch.cuda.synchronize()"),
        (knows_accelerators, "torch.empty(3, pin_memory=True)"),
        (knows_accelerators, "tensor.to('cuda')"),
        (path_edits, "sys.path.insert(0, folder)"),
        (path_edits, "sys.path[:0] = [folder]"),
        (crossed_imports, "from support import jobs"),
        (crossed_imports, "from unit.launcher.test_job import Cluster"),
        (pickles, "import pickle"),
        (pickles, "from cloudpickle import dumps"),
    ],
)
def test_a_module_that_breaks_a_rule_is_found(rule: Rule, text: str) -> None:
    assert len(rule(_broken(text))) >= 1


@pytest.mark.parametrize(
    ("rule", "text"),
    [
        (spelt_wrong, "from holdfast.proto.planning.plan import Plan\nfrom ..pieces import Box\nfrom . import digest"),
        (hidden_errors, "try:\n    f()\nexcept FileNotFoundError:\n    pass"),
        (hidden_errors, "try:\n    f()\nexcept Exception as error:\n    report(error)"),
        (pickles, "import json"),
    ],
)
def test_a_module_that_follows_a_rule_is_not_reported(rule: Rule, text: str) -> None:
    assert rule(_broken(text)) == []


# ---- the source follows the rules--------------------------------------------------------------------------


def test_modules_have_no_import_cycles() -> None:
    graph = grimp.build_graph("holdfast", cache_dir=None)
    imports = {name: graph.find_modules_directly_imported_by(name) - {name} for name in graph.modules}
    ours = {module.name: imports.get(module.name, ()) for module in packages()}
    assert ours["holdfast.runtime.trainer.api"]
    TopologicalSorter(ours).prepare()  # raises CycleError, which names the modules


def test_the_source_is_found() -> None:
    assert {module.root for module in packages()} == set(PACKAGES)
    assert "pretrain" in {module.name for module in examples()}


@pytest.mark.parametrize(
    "rule",
    [spelt_wrong, hidden_errors, knows_accelerators, pickles],
    ids=lambda r: r.__name__,
)
def test_the_packages_follow(rule: Rule) -> None:
    _nothing([line for module in packages() for line in rule(module)])


def test_the_packages_use_no_name_that_a_python_build_may_lack() -> None:
    _nothing([line for module in packages() for line in optional_calls(module)])


def test_only_the_code_that_starts_a_users_script_sets_sys_path() -> None:
    modules = [module for module in packages() if module.root != "launcher"]
    _nothing([line for module in modules if "sys.path" in module.text for line in path_edits(module)])


@pytest.mark.parametrize(
    ("rule", "hint"), [(path_edits, "sys.path"), (crossed_imports, "import"), (optional_calls, "")]
)
def test_tests_benchmarks_and_examples_follow(rule: Rule, hint: str) -> None:
    paths = [path for folder in ("tests", "benchmarks", "examples") for path in sorted((ROOT / folder).rglob("*.py"))]
    _nothing([line for path in paths if hint in (module := _read(path, path.stem)).text for line in rule(module)])


def test_the_packages_and_examples_have_docstrings() -> None:
    _nothing([line for module in packages() + examples() for line in undocumented(module)])


def _nothing(found: list[str]) -> None:
    """Fail with one line per finding: pytest would cut a long list."""
    if found:
        pytest.fail("\n".join(found), pytrace=False)
