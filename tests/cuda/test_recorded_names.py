"""What CI assumes about a release of torch is true of that release. `make test-versions` runs this on each."""

import pkgutil
from pathlib import Path

import pytest
import torch

from support import torch_names, torch_stubs

ROOT = Path(__file__).parents[2]
VERSION = torch.__version__.partition("+")[0]
ENDS = {torch_stubs.recorded(path.stem).version: path.stem for path in torch_stubs.VERSIONS.glob("*.names")}
pytestmark = pytest.mark.skipif(VERSION not in ENDS, reason="needs an end of the range: run make test-versions")


def test_the_recorded_names_are_those_in_the_stubs():
    """After a change of the pin or of support/torch_stubs.py, run the command in the latter's docstring."""
    assert torch_stubs.installed() == torch_stubs.recorded(ENDS[VERSION])


def test_the_modules_have_the_names_that_are_used_and_that_their_stubs_declare_or_omit():
    modules = torch_stubs.recorded(ENDS[VERSION]).modules
    declared = {f"{use.owner}.{use.name}" for use in torch_names.used(ROOT) if use.name in modules.get(use.owner, ())}
    assert "torch.cuda.current_stream" in declared
    for name in sorted(declared | torch_names.NOT_IN_STUBS):
        pkgutil.resolve_name(name)
