"""Every name of torch that device code uses exists in the oldest and the newest release, or its use is guarded.

tests/versions/*.names has the names of each release. A new use of a name that only some have needs an entry in
runtime/base/compat/guarded_names.py.
"""

import ast
from pathlib import Path

import pytest

from holdfast.runtime.base.compat.guarded_names import GUARDED

from support import torch_stubs
from support.torch_names import missing, references, used

ROOT = Path(__file__).parents[3]
RELEASES = {end: torch_stubs.recorded(end) for end in ("oldest", "newest")}


def lacking(uses, end):
    return {(use.site, use.name) for use in missing(uses, RELEASES[end], RELEASES.values())}


GUARDED_USES = {(entry.site, name) for entry in GUARDED for name in entry.names.split()}


@pytest.mark.parametrize("end", RELEASES)
def test_the_release_has_every_name_that_the_source_uses_without_a_guard(end):
    unguarded = sorted(lacking(used(ROOT), end) - GUARDED_USES)
    assert not unguarded, f"torch {RELEASES[end].version} lacks {unguarded}: see GUARDED"


def test_every_exception_is_needed_and_every_declared_test_is_in_its_function():
    needed = set().union(*(lacking(used(ROOT), end) for end in RELEASES))
    assert GUARDED_USES - needed == set()
    tests = {(use.site, use.name) for use in used(ROOT) if use.is_tested}
    assert {(entry.site, entry.tested) for entry in GUARDED} - tests == set()


@pytest.mark.parametrize("end", RELEASES)
def test_the_names_are_those_of_the_release_that_make_test_versions_installs(end):
    assert f"torch=={RELEASES[end].version}" in (torch_stubs.VERSIONS / f"{end}.txt").read_text().splitlines()


@pytest.mark.parametrize(
    ("end", "code", "names"),
    [
        ("oldest", "stream.is_capturing(); stream.query()", {"is_capturing"}),
        ("newest", "stream.is_capturing()", set()),
        ("oldest", "hasattr(stream, 'is_capturing') and stream.is_capturing()", set()),
        ("oldest", "torch.cuda.get_device_properties(0).pci_bus_id", {"pci_bus_id"}),
        ("oldest", "group.register_pre_hook()", {"register_pre_hook"}),
        ("oldest", "import os; os.register_pre_hook()", set()),
        ("newest", "import torch.distributed as dist; dist.no_such_name; dist.barrier()", {"no_such_name"}),
    ],
)
def test_a_name_that_a_release_lacks_is_found(end, code, names):
    uses = references("file.py", ast.parse(f"import torch\ndef function():\n    {code}"))
    assert {name for _, name in lacking(uses, end)} == names
