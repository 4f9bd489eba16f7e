"""CONTRIBUTING.md shows the import rules that import-linter enforces."""

import ast
import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_the_diagram_of_the_source_tree_matches_the_contracts():
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    enforced = {
        one["containers"][0].removeprefix("holdfast."): [layer for layer in one["layers"] if ":" not in layer]
        for one in contracts
        if one["type"] == "layers"
    }
    page = re.sub(r"\n +▶", " ▶", (ROOT / "CONTRIBUTING.md").read_text())
    shown = {name: order.split(" ▶ ") for name, order in re.findall(r"^([\w.]+): +(.* ▶ .*)$", page, re.MULTILINE)}
    assert shown == enforced


def test_the_protected_loop_has_few_collaborators_and_names_no_heuristic():
    source = (ROOT / "runtime/protect/loop.py").read_text()
    (constructor,) = [node for node in ast.walk(ast.parse(source)) if getattr(node, "name", "") == "__init__"]
    assert 0 < len(constructor.args.kwonlyargs) <= 17
    assert re.findall(r"heuristic|search|tracer|tracker|experiment", source, re.IGNORECASE) == []
