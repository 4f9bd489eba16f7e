"""The table of patches lists every place where the source replaces a part of another package."""

import ast

import pytest

from holdfast.runtime.base.compat import patch_table
from holdfast.runtime.protect.frameworks import tables

from support.budget import ci_files
from support.patch_sites import ANY, ROOT, own_attributes, patched_names, sources

PATCHES = (*patch_table.PATCHES, *tables.PATCHES)
NOT_PATCHES = {
    # General functions, whose callers are checked.
    "runtime/base/objects/replacement.py": {ANY},
    "runtime/protect/state/forms/deepspeed/engine.py": {ANY},
    # Values of Holdfast's own objects, of parsed options, of public settings, or of the script's restored state.
    "ckpt/cli/arguments.py": {ANY},
    "ckpt/universal/files.py": {ANY},
    "launcher/agent/control/client.py": {"address"},
    "launcher/agent/forkserver/run_script.py": {"stdout"},  # at exit, as the interpreter does
    "launcher/agent/rendezvous/bootstrap.py": {"local_addr"},
    "launcher/cli/arguments.py": {ANY},
    "launcher/cli/run.py": {"signals_to_handle"},
    "launcher/cli/run_help.py": {"formatter_class"},
    "runtime/base/data/anchors/preparation.py": {"ex_iterable"},  # of its own copy of a stage
    "runtime/base/device/determinism.py": {"benchmark", "fill_uninitialized_memory"},
    "runtime/protect/state/module_attributes.py": {ANY},
    "runtime/protect/state/modes.py": {ANY},
    "runtime/heuristics/file_guard/interceptor.py": {"suspended"},
    "runtime/base/state/subclasses.py": {ANY},
    "runtime/protect/frameworks/held_objects.py": {ANY},
    "runtime/protect/frameworks/lightning/checkpoint_hooks.py": {ANY},
    "runtime/protect/frameworks/transformers/integration.py": {"should_training_stop"},
    "runtime/protect/restart/groups/rebuildable.py": {ANY},
    "runtime/protect/state/forms/megatron/parts.py": {ANY},
    "runtime/protect/state/module_flags.py": {ANY},
    "runtime/trainer/layers/tied_weights.py": {ANY},
    "runtime/trainer/model/partial_model_guard.py": {ANY},
    "runtime/trainer/model/weight_residency.py": {ANY},
    "runtime/trainer/step_hooks.py": {"grad"},
}


def listed_names(source):
    names = {
        target.rpartition(".")[2] for patch in PATCHES if patch.source == source for target in patch.targets.split()
    }
    return names | {ANY} if names else names


@pytest.mark.slow("parses the entire source")
def test_every_patch_is_in_the_table():
    trees = sources()
    own = own_attributes(trees.values())
    found = {path: patched_names(tree, own) for path, tree in trees.items()}
    unlisted = {path: names - listed_names(path) - NOT_PATCHES.get(path, set()) for path, names in found.items()}
    assert {path: names for path, names in unlisted.items() if names} == {}
    assert all(names <= found[path] for path, names in NOT_PATCHES.items()), "an exception is not needed any more"


@pytest.mark.parametrize("patch", PATCHES, ids=lambda patch: patch.targets.split()[0])
def test_a_listed_patch_has_its_source_and_its_test(patch):
    assert (ROOT / "tests" / patch.test).is_file()
    text = (ROOT / patch.source).read_text()
    assert [target for target in patch.targets.split() if target.rpartition(".")[2] not in text] == []


def test_ci_runs_the_test_of_every_patch_unless_that_needs_its_own_environment():
    assert {f"tests/{patch.test}" for patch in PATCHES} - ci_files(ROOT) == {"tests/programs/rows/swift.py"}


@pytest.mark.parametrize(
    ("text", "name"),
    [
        ("import torch\ntorch.load = other", "load"),
        ("def patch(module):\n    module.Trainer.train = lambda: None", "train"),
        ("def new(): ...\nvars(loader)['read'] = new", "read"),
        ("setattr(owner, 'step', partial(step, 1))", "step"),
        ("setattr(owner, name, value)", ANY),
        ("replace_until(undo, trainer, 'log', logged)", "log"),
        ("tensor.__class__ = kind", "__class__"),
    ],
)
def test_each_spelling_of_a_patch_is_found(text, name):
    assert patched_names(ast.parse(text)) == {name}
