"""pyproject.toml declares what the installed package imports, and requires nothing that it does not use."""

import ast
import re
import sys
import tomllib
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
INSTALLED_BY = {
    "aiobotocore": "s3fs",
    "aiohttp": "gcsfs",
    "botocore": "s3fs",
    "google": "protobuf",
    "grpc": "grpcio",
    "pynvml": "nvidia-ml-py",
    "typing_extensions": "torch",
}
"""Top-level modules that come with a distribution of another name."""
LOOKUPS = ("importlib.import_module", "importlib.util.find_spec", "importlib.metadata.distributions")
FRAMEWORKS = {"accelerate", "lightning", "torchtitan", "transformers"}
"""The user brings these, and only their integrations and examples import them."""
BASELINES = {"deepspeed", "lm_resiliency", "matplotlib", "torchft", "zfec"}
"""A benchmark installs these into an environment of their own, or reports that they are missing."""


def names(requirements: Iterable[str]) -> set[str]:
    return {re.split(r"[^\w-]", one, maxsplit=1)[0] for one in requirements}


def modules_in(source: str) -> Iterator[str]:
    """Yield the modules that the source imports or looks up by a literal name."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield node.module
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in LOOKUPS:
            given = [*node.args, *(keyword.value for keyword in node.keywords)][:1]
            yield from (name.value for name in given if isinstance(name, ast.Constant))


@cache
def used(*folders: str) -> set[str]:
    """Return the distributions that the installed modules of these folders use."""
    paths = [path for folder in folders for path in (ROOT / folder).rglob("*.py") if path.parent.name != "tests"]
    tops = {module.partition(".")[0] for path in paths for module in modules_in(path.read_text(encoding="utf-8"))}
    return {INSTALLED_BY.get(top, top) for top in tops - sys.stdlib_module_names - {"holdfast"}}


def test_every_import_of_the_package_is_declared():
    extras = [one for extra, listed in PROJECT["optional-dependencies"].items() if extra != "dev" for one in listed]
    declared = names([*PROJECT["dependencies"], *extras]) | FRAMEWORKS
    assert used("proto", "ckpt", "runtime", "launcher") - declared == set()
    assert used("examples", "benchmarks") - declared - BASELINES - {"datasets"} == set()


def test_every_required_dependency_is_used():
    assert names(PROJECT["dependencies"]) - used("proto", "ckpt", "runtime", "launcher") == set()


def test_the_oldest_environment_has_the_lowest_version_of_every_dependency():
    lowest = {re.split("[,;]", requirement)[0].replace(">=", "==") for requirement in PROJECT["dependencies"]}
    assert names(lowest - set((ROOT / "tests/versions/oldest.txt").read_text().splitlines())) == {"torch"}
