"""Structural rules for the source. They are checked with ast, so nothing is imported or run.

    launcher ─┬─▶ ckpt ─▶ proto             imports follow the arrows or stay inside a package;
    runtime  ─┘                             the launcher starts ranks but never imports the runtime
    launcher: cli ─▶ agent, chaos           each of these folders, and coordinator, is a process; the rest is shared
    pure modules                            do not reach torch, grpc, socket, time, os, threading or subprocess
    all modules                             have no import cycles, including type-only imports
    every module                            starts with a docstring; at most 600 lines, and 60 per function
    memfds, seals and pidfds                are used only through proto/linux.py, also by tests
    accelerator APIs                        are used in only two modules
    the packages                            have no time.sleep, no handler that hides every error, pickle in only
                                            one module, and unique class names

Each rule is a function that takes a module and lists its violations. The first tests give each rule a module that
violates it, so that a rule that stops detecting anything is noticed.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).parents[3]
BELOW: Final = {"launcher": ("ckpt", "proto"), "runtime": ("ckpt", "proto"), "ckpt": ("proto",), "proto": ()}
"""What each package may import besides itself."""
PROCESSES: Final = {"cli": ("agent", "chaos"), "agent": (), "chaos": (), "coordinator": ()}
"""What each launcher process may import besides itself and shared modules. `holdfast run` becomes the agent."""
PUBLIC: Final = "runtime/public/"
LINES_MAX: Final = 600  # a limit of 400 forced related code into separate files
FUNCTION_LINES_MAX: Final = 60
IMPURE: Final = frozenset({"torch", "grpc", "socket", "time", "os", "threading", "subprocess"})
PICKLES: Final = frozenset({"pickle", "_pickle", "cPickle", "cloudpickle", "dill", "shelve", "marshal"})
UNPICKLER: Final = "holdfast.ckpt.formats.pickles.unpickle"  # restricted to plain values
SEAM: Final = frozenset(
    {"holdfast.runtime.device.backend", "holdfast.runtime.comm.data_plane", "holdfast.launcher.agent.gpus"}
)
"""The modules that may use accelerator APIs."""
ACCELERATORS: Final = frozenset({"cuda", "is_cuda", "is_cpu", "pin_memory"})
OPTIONAL: Final = "memfd_|MFD_|pidfd_|PIDFD_|P_PIDFD|F_SEAL_|F_ADD_SEALS|F_GET_SEALS"
EVERYTHING: Final = frozenset({"Exception", "BaseException"})
RUNTIME: Final = "holdfast.runtime"
"""Importing any runtime module runs this package's __init__, which imports torch. That does not count as impure."""
PURE: Final = (
    *sorted(f"holdfast.proto.{path.stem}" for path in (ROOT / "proto").glob("[!_]*.py") if path.stem != "linux"),
    *sorted(f"holdfast.proto.recovery.{path.stem}" for path in (ROOT / "proto" / "recovery").glob("[!_]*.py")),
    "holdfast.ckpt.pieces",
    "holdfast.ckpt.parity.placement.place",
    "holdfast.ckpt.parity.placement.redundancy",
    "holdfast.ckpt.parity.placement.stripes",
    "holdfast.runtime.parallel.zero1_ranges",
    "holdfast.proto.planning.planner",
    "holdfast.runtime.pipeline.schedule",
    "holdfast.runtime.pipeline.swapped_plan",
    "holdfast.runtime.pipeline.swapped_schedule",
    "holdfast.runtime.rank.protocol",
    "holdfast.launcher.goodput_model",
    "holdfast.launcher.messages",
    "holdfast.launcher.observe.goodput",
    "holdfast.launcher.observe.model",
    "holdfast.launcher.observe.screen",
    "holdfast.launcher.observe.steps",
    "holdfast.launcher.observe.summary",
    "holdfast.launcher.options",
    "holdfast.launcher.scheduler_env",
    "holdfast.launcher.agent.ranks.failure_detector",
    "holdfast.launcher.agent.ranks.device_blame",
    "holdfast.launcher.agent.exit_code",
    "holdfast.launcher.agent.control.protocol",
    "holdfast.launcher.agent.control.startup_deadlines",
    "holdfast.launcher.chaos.invariants",
    "holdfast.launcher.check.compare",
    "holdfast.launcher.check.kills",
    "holdfast.launcher.check.verdict",
    "holdfast.launcher.chaos.schedule",
    "holdfast.launcher.coordinator.state.actions",
    "holdfast.launcher.coordinator.events.bad_devices",
    "holdfast.launcher.coordinator.placement.cluster_publisher",
    "holdfast.launcher.coordinator.recovery.diagnosis",
    "holdfast.launcher.coordinator.events.drain",
    "holdfast.launcher.coordinator.recovery.hangs",
    "holdfast.launcher.coordinator.events.elastic",
    "holdfast.launcher.coordinator.generation.forming",
    "holdfast.launcher.coordinator.generation.start",
    "holdfast.launcher.coordinator.events.host_events",
    "holdfast.launcher.coordinator.recovery.host_wait",
    "holdfast.launcher.coordinator.placement.parity_placement",
    "holdfast.launcher.coordinator.placement.planned_change",
    "holdfast.launcher.coordinator.placement.rank_assignment",
    "holdfast.launcher.coordinator.recovery.tracker",
    "holdfast.launcher.coordinator.script.restart",
    "holdfast.launcher.coordinator.state.exactness",
    "holdfast.launcher.coordinator.state.hosts",
    "holdfast.launcher.coordinator.job",
    "holdfast.launcher.coordinator.state.join_checks",
    "holdfast.launcher.coordinator.state.membership",
    "holdfast.launcher.coordinator.placement.protection_monitor",
    "holdfast.launcher.coordinator.rpc.protocol",
    "holdfast.launcher.coordinator.state.quorum",
    "holdfast.launcher.coordinator.state.ranks",
    "holdfast.launcher.coordinator.recovery.record",
    "holdfast.launcher.coordinator.state.status",
    "holdfast.launcher.coordinator.placement.stragglers",
    "holdfast.launcher.coordinator.generation.trainer_sequence",
)
SERVE_ANY_OWNER: Final = ("snapshot.writer", "rank.session", "recovery.memory", "recovery.disk", "recovery.peer")

RUNTIME_FOLDERS: Final = (
    *("device", "state", "comm", "data", "rank", "parallel", "layers", "snapshot", "recovery", "trace"),
    *("model", "pipeline", "trainer", "protect"),
)
"""A folder of the runtime imports only folders that come before it."""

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
        return _parsed(self.text)

    @property
    def root(self) -> str:
        """The top-level package, such as `runtime` for holdfast.runtime.x. Empty for an example."""
        parts = self.name.split(".")
        return parts[1] if parts[0] == "holdfast" and len(parts) > 1 else ""

    def at(self, node: ast.AST, what: str) -> str:
        return f"{self.path}:{getattr(node, 'lineno', 1)}: {what}"


@cache
def nodes_of(tree: ast.AST) -> list[ast.AST]:
    return list(ast.walk(tree))


@cache
def _parsed(text: str) -> ast.Module:
    """Parse with a cache, because nearly every rule needs the same trees."""
    return ast.parse(text)


def packages() -> list[Module]:
    """Every module of the four packages, except generated code."""
    return [
        _read(path, f"holdfast.{'.'.join(path.relative_to(ROOT).with_suffix('').parts)}")
        for root in BELOW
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


def imported(module: Module, nodes: Iterator[ast.AST] | None = None) -> Names:
    """Absolute names that the module imports, anywhere in it, by any spelling that ast can see."""
    found: Names = []
    for node in nodes_of(module.tree) if nodes is None else nodes:
        if isinstance(node, ast.Import):
            found += [(alias.name, node) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = _resolved(module, node)
            found += [(f"{base}.{alias.name}".strip("."), node) for alias in node.names]
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("import_module", "__import__")):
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


def at_import(module: Module) -> Iterator[ast.AST]:
    """Statements that run when the module is imported: no function bodies, nothing under TYPE_CHECKING."""
    waiting: list[ast.AST] = [module.tree]
    while waiting:
        node = waiting.pop()
        yield node
        if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test):
            waiting += node.orelse
        elif not isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)):
            waiting += ast.iter_child_nodes(node)


# ---- the rules --------------------------------------------------------------------------------------------


def points_left(module: Module) -> list[str]:
    """Imports of a package that BELOW does not allow, including type-only imports."""
    found = []
    for name, node in imported(module):
        parts = name.split(".")
        target = parts[1] if parts[0] == "holdfast" and len(parts) > 1 else ""
        if target in BELOW and target not in (module.root, *BELOW[module.root]):
            found.append(module.at(node, f"{module.root} imports {name}"))
    return sorted(set(found))


def other_processes(module: Module) -> list[str]:
    """Launcher imports of another process's code. Shared modules must not import the code of any process."""

    def folder(name: str) -> str:
        parts = [*name.split("."), "", "", ""]
        return parts[2] if parts[:2] == ["holdfast", "launcher"] and parts[2] in PROCESSES else ""

    own = folder(module.name)
    allowed = {"", own, *PROCESSES.get(own, ())} if module.root == "launcher" else {"", *PROCESSES}
    return [module.at(node, f"imports {name}") for name, node in imported(module) if folder(name) not in allowed]


def later_folders(module: Module) -> list[str]:
    """Imports of a runtime folder that comes later in RUNTIME_FOLDERS."""

    def position(name: str) -> int:
        folder = name.removeprefix(f"{RUNTIME}.").partition(".")[0]
        return RUNTIME_FOLDERS.index(folder) if name.startswith(RUNTIME) and folder in RUNTIME_FOLDERS else -1

    own = position(module.name)
    return [module.at(node, f"imports {name}") for name, node in imported(module) if 0 <= own < position(name)]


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
        if f"{name}.".startswith(others) or re.search(r"(^|\.)test_\w+(\.|$)", name)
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


def impurities(module: Module) -> list[str]:
    """Imports of IMPURE modules anywhere in the module."""
    return [module.at(node, f"imports {name}") for name, node in imported(module) if name.split(".")[0] in IMPURE]


def reached_impurities(start: Module, known: dict[str, Module]) -> list[str]:
    """Impure modules that importing `start` loads through Holdfast's modules, including package __init__ files."""
    waiting, seen, found = [start.name], set(), []
    while waiting:
        name = waiting.pop()
        if name in seen:
            continue
        seen.add(name)
        waiting += [parent for parent in [name.rpartition(".")[0]] if parent in known and parent != RUNTIME]
        for target, node in imported(known[name], at_import(known[name])):
            if target.split(".")[0] in IMPURE:
                found.append(known[name].at(node, f"{start.name} reaches {target} through {name}"))
            # `from x import y` may name a module x.y or something in x.
            waiting += [owner for owner in (target, target.rpartition(".")[0]) if owner in known]
    return found


def needs(modules: Iterable[Module]) -> dict[str, set[str]]:
    """Map each module to the other given modules that it imports anywhere, including type-only imports."""
    listed = {module.name: module for module in modules}
    return {
        module.name: {
            next(owner for owner in (name, name.rpartition(".")[0], "") if owner in listed or not owner)
            for name, _ in imported(module)
        }
        - {"", module.name}
        for module in listed.values()
    }


def circles(modules: Iterable[Module]) -> list[str]:
    """Modules that are part of an import cycle of any length, or depend on one."""
    left = needs(modules)
    while free := {name for name, needed in left.items() if not needed & left.keys()}:
        left = {name: needed for name, needed in left.items() if name not in free}
    return [f"{name} needs {', '.join(sorted(needed & left.keys()))}" for name, needed in sorted(left.items())]


def undocumented(module: Module) -> list[str]:
    return [] if ast.get_docstring(module.tree) else [module.at(module.tree, "does not open with a docstring")]


def too_long(module: Module) -> list[str]:
    """Files and functions beyond the limit."""
    lines = len(module.text.splitlines())
    found = [module.at(module.tree, f"{lines} lines, at most {LINES_MAX}")] if lines > LINES_MAX else []
    for node in nodes_of(module.tree):
        if isinstance(node, (ast.FunctionDef, ast.AsyncFunctionDef)):
            length = (node.end_lineno or node.lineno) - node.lineno + 1
            if length > FUNCTION_LINES_MAX:
                found.append(module.at(node, f"{node.name} has {length} lines, at most {FUNCTION_LINES_MAX}"))
    return found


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
            and ast.unparse(node.func).endswith("suppress")
            and {ast.unparse(argument) for argument in node.args} & EVERYTHING
        ):
            found.append(module.at(node, "suppresses every error"))
    return found


def _does_nothing(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.Expr):
        return isinstance(statement.value, ast.Constant)
    return isinstance(statement, (ast.Pass, ast.Continue))


def sleeps(module: Module) -> list[str]:
    called = [node for node in nodes_of(module.tree) if isinstance(node, ast.Call)]
    found = [module.at(node, "time.sleep") for node in called if ast.unparse(node.func) == "time.sleep"]
    return found + [module.at(node, name) for name, node in imported(module) if name == "time.sleep"]


def selects(module: Module) -> list[str]:
    """Calls of select(), which fails for descriptors above 1023. Use holdfast.ckpt.ipc.sockets.readable instead."""
    called = [node for node in nodes_of(module.tree) if isinstance(node, ast.Call)]
    return [module.at(node, "select.select") for node in called if ast.unparse(node.func) == "select.select"]


def optional_calls(module: Module) -> list[str]:
    """Uses of the names that some Python builds lack."""
    found = []
    for node in nodes_of(module.tree):
        word = node.attr if isinstance(node, ast.Attribute) else node.name if isinstance(node, ast.alias) else ""
        script = node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else ""
        if re.match(OPTIONAL, word) or re.search(rf"\b(os|signal|fcntl)\.({OPTIONAL})", script):
            found.append(module.at(node, "not every Python build has this name: use proto/linux.py instead"))
    return found


def knows_accelerators(module: Module) -> list[str]:
    """Uses of torch's accelerator APIs outside the modules in SEAM."""
    found = []
    for node in nodes_of(module.tree) if module.name not in SEAM else ():
        word = node.attr if isinstance(node, ast.Attribute) else node.arg if isinstance(node, ast.keyword) else ""
        if word in ACCELERATORS or (isinstance(node, ast.Constant) and node.value == "cuda"):
            found.append(module.at(node, f"{word or node.value}: use runtime/device/backend.py instead"))
    return found


def pickles(module: Module) -> list[str]:
    if module.name == UNPICKLER:
        return []
    return [module.at(node, f"imports {name}") for name, node in imported(module) if name.split(".")[0] in PICKLES]


def named_twice(modules: Iterable[Module]) -> dict[str, list[str]]:
    """Public class names that are defined in more than one module."""
    found: dict[str, list[str]] = {}
    for module in modules:
        for node in module.tree.body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                found.setdefault(node.name, []).append(module.at(node, node.name))
    return {name: places for name, places in found.items() if len(places) > 1}


# ---- each rule detects a violation -------------------------------------------------------------------------

Rule = Callable[[Module], list[str]]


def _broken(text: str, name: str = "holdfast.ckpt.memory.arena") -> Module:
    return Module(name, text)


def test_the_launcher_may_name_the_program_of_a_rank_but_not_import_it() -> None:
    assert points_left(_broken("MODULE = 'holdfast.runtime'", "holdfast.launcher.agent")) == []
    assert len(points_left(_broken("from holdfast.runtime import rng", "holdfast.launcher.agent"))) == 1


def test_launcher_processes_import_only_allowed_folders() -> None:
    text = "from ..agent import loop"
    assert other_processes(_broken(text, "holdfast.launcher.cli.run")) == []
    assert len(other_processes(_broken(text, "holdfast.launcher.coordinator.job"))) == 1
    assert len(other_processes(_broken("from .agent.loop import Loop", "holdfast.launcher.messages"))) == 1


@pytest.mark.parametrize(
    ("rule", "text"),
    [
        (points_left, "from holdfast.runtime.trainer import Trainer"),
        (points_left, "import holdfast.launcher.agent"),
        (points_left, "from holdfast import launcher"),
        (points_left, "from ...runtime import trainer"),
        (points_left, "def f():\n    from holdfast.runtime import rng"),
        (points_left, "import importlib\nimportlib.import_module('holdfast.runtime.device.rng')"),
        (spelt_wrong, "from holdfast.ckpt import pieces"),
        (spelt_wrong, "from ...proto import plan"),
        (impurities, "import time"),
        (impurities, "from os.path import join"),
        (impurities, "def f():\n    import torch.distributed"),
        (undocumented, "import ast"),
        (too_long, "x = 1\n" * (LINES_MAX + 1)),
        (too_long, "def f():\n" + "    x = 1\n" * FUNCTION_LINES_MAX),
        (hidden_errors, "try:\n    f()\nexcept Exception:\n    pass"),
        (hidden_errors, "try:\n    f()\nexcept:\n    ..."),
        (
            hidden_errors,
            "while 1:\n    try:\n        f()\n    except (OSError, BaseException):\n        continue",
        ),
        (hidden_errors, "with contextlib.suppress(Exception):\n    f()"),
        (sleeps, "import time\ntime.sleep(1)"),
        (sleeps, "from time import sleep\nsleep(1)"),
        (selects, "import select\nselect.select([9], [], [], 0)"),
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
        (points_left, "from holdfast.proto.planning.plan import Plan\nfrom ..pieces import Box\nimport torch"),
        (spelt_wrong, "from holdfast.proto.planning.plan import Plan\nfrom ..pieces import Box\nfrom . import digest"),
        (impurities, "import math\nfrom holdfast.proto.ids import Rank"),
        (too_long, "x = 1\n" * LINES_MAX),
        (too_long, "def f():\n" + "    x = 1\n" * (FUNCTION_LINES_MAX - 1)),
        (hidden_errors, "try:\n    f()\nexcept FileNotFoundError:\n    pass"),
        (hidden_errors, "try:\n    f()\nexcept Exception as error:\n    report(error)"),
        (sleeps, "event.wait(1.0)"),
        (pickles, "import json"),
    ],
)
def test_a_module_that_follows_a_rule_is_not_reported(rule: Rule, text: str) -> None:
    assert rule(_broken(text)) == []


def test_indirect_impure_imports_are_found_only_if_they_run_on_import() -> None:
    pure = _broken("from .other import f", "holdfast.ckpt.pieces")
    other = _broken("def f():\n    import torch\n", "holdfast.ckpt.other")
    package = Module("holdfast.ckpt", "from typing import TYPE_CHECKING\n", package=True)
    known = {module.name: module for module in (pure, other, package)}
    assert reached_impurities(pure, known) == []
    known["holdfast.ckpt"] = Module(
        "holdfast.ckpt", "if TYPE_CHECKING:\n    import os\nelse:\n    import time", package=True
    )
    assert reached_impurities(pure, known) == ["example.py:4: holdfast.ckpt.pieces reaches time through holdfast.ckpt"]
    known["holdfast.ckpt.other"] = _broken("import torch", "holdfast.ckpt.other")
    assert len(reached_impurities(pure, known)) == 2


def test_import_cycles_are_found_including_type_only_imports() -> None:
    one = _broken("if TYPE_CHECKING:\n    from .b import B", "holdfast.runtime.a")
    two, three = _broken("from . import c", "holdfast.runtime.b"), _broken("from .a import A", "holdfast.runtime.c")
    assert len(circles([one, two, three])) == 3
    assert circles([one, two, _broken("import torch", "holdfast.runtime.c")]) == []


def test_a_duplicate_class_name_is_found() -> None:
    one, two = _broken("class Part: ..."), _broken("class _Own: ...\nclass Part: ...")
    assert list(named_twice([one, two, _broken("class _Own: ...")])) == ["Part"]


# ---- the source follows the rules--------------------------------------------------------------------------


def test_there_are_no_import_cycles() -> None:
    _nothing(circles(packages()))


def test_snapshot_and_recovery_modules_do_not_import_the_engine() -> None:
    """Snapshots and recovery must also work for a script that does not use Trainer."""
    needed, seen = needs(packages()), set[str]()
    waiting = [f"holdfast.runtime.{name}" for name in SERVE_ANY_OWNER]
    while waiting:
        if (name := waiting.pop()) not in seen:
            seen.add(name)
            waiting += needed[name]
    assert "holdfast.runtime.trainer.engine" not in seen


def test_class_names_are_unique() -> None:
    _nothing([place for places in named_twice(packages()).values() for place in places])


def test_the_source_is_found() -> None:
    assert {module.root for module in packages()} == set(BELOW)
    assert "pretrain" in {module.name for module in examples()}


@pytest.mark.parametrize(
    "rule",
    [points_left, other_processes, spelt_wrong, hidden_errors, sleeps, selects, knows_accelerators, pickles],
    ids=lambda r: r.__name__,
)
def test_the_packages_follow(rule: Rule) -> None:
    _nothing([line for module in packages() for line in rule(module)])


def test_the_packages_use_no_name_that_a_python_build_may_lack() -> None:
    _nothing([line for module in packages() for line in optional_calls(module)])


def test_runtime_folders_import_only_earlier_folders() -> None:
    assert later_folders(_broken("from ..trainer import engine", f"{RUNTIME}.snapshot.writer"))
    _nothing([line for module in packages() for line in later_folders(module)])


def test_only_the_code_that_starts_a_users_script_sets_sys_path() -> None:
    modules = [module for module in packages() if module.root != "launcher"]
    _nothing([line for module in modules if "sys.path" in module.text for line in path_edits(module)])


@pytest.mark.parametrize(
    ("rule", "hint"), [(selects, "select"), (path_edits, "sys.path"), (crossed_imports, "import"), (optional_calls, "")]
)
def test_tests_benchmarks_and_examples_follow(rule: Rule, hint: str) -> None:
    paths = [path for folder in ("tests", "benchmarks", "examples") for path in sorted((ROOT / folder).rglob("*.py"))]
    _nothing([line for path in paths if hint in (module := _read(path, path.stem)).text for line in rule(module)])


@pytest.mark.parametrize("rule", [undocumented, too_long], ids=lambda r: r.__name__)
def test_the_packages_and_examples_follow(rule: Rule) -> None:
    _nothing([line for module in packages() + examples() for line in rule(module)])


@pytest.mark.parametrize("name", PURE)
def test_a_pure_module_stays_pure(name: str) -> None:
    known = {module.name: module for module in packages()}
    if name not in known:
        pytest.fail(f"{name} is listed in PURE but does not exist; if it was renamed, update PURE", pytrace=False)
    _nothing(impurities(known[name]) + reached_impurities(known[name], known))


def _nothing(found: list[str]) -> None:
    """Fail with one line per finding: pytest would cut a long list."""
    if found:
        pytest.fail("\n".join(found), pytrace=False)
