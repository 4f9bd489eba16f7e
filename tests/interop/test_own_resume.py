"""A script that resumes from its newest own checkpoint recovers exactly, whatever training has written since.

CI runs this file on transformers 4, whose loop has another form.
"""

import re
import shutil
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from support import jobs, stacks

pytestmark = pytest.mark.slow("jobs that import the framework")
SCRIPT = Path(__file__).parent / "fixtures" / "own_resume.py"
IMAGES = {"transformers": ("transformers.trainer",), "lightning": stacks.LIGHTNING}


def trained(folder, framework, *arguments, options=None):
    """The script's result and the job's messages. Without `options`, it runs without Holdfast."""
    variables = stacks.environment(IMAGES[framework])
    if options is None:
        ended = jobs.execute(folder, [sys.executable, str(SCRIPT), framework, *arguments], env=variables)
    else:
        ended = jobs.job(folder, 1, SCRIPT, framework, *arguments, options=("--protect", *options), env=variables)
    assert ended.code == 0, ended.err
    return (folder / "result").read_text(), ended.err


def variant(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.mark.parametrize(
    ("framework", "first_step", "options"),
    [
        ("transformers", 0, "spoil"),
        variant("transformers", 0, "stream"),
        variant("transformers", 1, "spoil"),
        variant("transformers", 1, "prune"),
        variant("lightning", 0, "spoil"),
        variant("lightning", 4, "spoil"),
        variant("lightning", 4, "prune"),
        variant("lightning", 4, "prune spoil"),
    ],
)
def test_kills_at_each_step_of_an_epoch_leave_the_original_result(framework, first_step, options, tmp_path):
    if first_step:
        trained(tmp_path / "original", framework, str(first_step))
        shutil.copytree(tmp_path / "original/out", tmp_path / "killed/out")
    arguments = (framework, str(first_step + 11), *options.split())
    result, messages = trained(tmp_path / "killed", *arguments, options=stacks.kills(2, 6, 10, rank=0))
    # With ckpt_path, Holdfast starts the loader twice and says so. That job is compared with its own unbroken run.
    launcher = () if framework == "lightning" and first_step else None
    assert result == trained(tmp_path / "original", *arguments, options=launcher)[0], messages
    assert options == "stream" or "NOT exact" not in messages  # A stream without a state has no certain position.
    if framework == "lightning" and "prune" not in options:
        assert set(re.findall(r"Restoring states .*step=(\d+)", messages)) <= {str(first_step)}


@pytest.mark.long
@pytest.mark.parametrize(
    ("framework", "damage", "error"),
    [
        ("transformers", "spoil optimizer.pt", r"serialization\.py"),
        ("transformers", "spoil *.safetensors", "SafetensorError"),
        ("transformers", "spoil rng_state.pth", "_load_rng_state"),
        ("lightning", "spoil", r"serialization\.py"),
        ("lightning", "omit=net.1.bias", "Missing key"),
        ("lightning", "omit=lr_schedulers", "contains only the model"),
    ],
)
def test_an_unloadable_checkpoint_ends_only_a_launch_that_has_nothing_to_restore(framework, damage, error, tmp_path):
    options = ("--checkpoint-dir=saved", "--resume=latest")
    trained(tmp_path, framework, "5", *damage.split(), options=options)
    result, messages = trained(tmp_path, framework, "11", *damage.split(), options=options)
    assert result == trained(tmp_path / "original", framework, "11")[0], messages
    with pytest.raises(AssertionError, match=error):
        trained(tmp_path, framework, "12", options=("--checkpoint-dir=other", "--resume=latest"))


@pytest.mark.parametrize(("framework", "first_kill"), [("transformers", 5), variant("lightning", 7)])
def test_a_newer_own_checkpoint_wins_at_a_launch_and_through_kills(framework, first_kill, tmp_path):
    """Step 5 precedes the first snapshot. By then Lightning has overwritten the checkpoint that it began with."""
    options = ("--checkpoint-dir=saved", "--resume=latest")
    trained(tmp_path, framework, "2", options=options)
    trained(tmp_path, framework, "4")
    shutil.copytree(tmp_path / "out", tmp_path / "original/out")
    result, messages = trained(tmp_path, framework, "11", options=(*options, *stacks.kills(first_kill, 9, rank=0)))
    assert "continuing from step 4, which the script has loaded" in messages
    assert (messages.count("recovered in"), "NOT exact" in messages) == (2, False), messages
    assert sorted(path.name[-2:] for path in (tmp_path / "saved").glob("step-*")) == ["02", "11"]
    # transformers 4 may resume an epoch in another order, which Holdfast does not follow, and says so.
    launcher = () if framework == "lightning" or version("transformers").startswith("4.") else None
    assert result == trained(tmp_path / "original", framework, "11", options=launcher)[0], messages


@pytest.mark.long
def test_lightning_repeats_its_last_hook_although_its_own_checkpoint_is_complete(tmp_path):
    trained(tmp_path, "lightning", "3")
    (tmp_path / "fail").touch()
    _, messages = trained(tmp_path, "lightning", "9", "prune", options=())
    assert ((tmp_path / "fail").exists(), (tmp_path / "ended").read_text()) == (False, "9"), messages
