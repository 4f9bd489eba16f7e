"""A later launch under --protect is no worse than the framework's own resume. See also tests/titan."""

import sys
from functools import cache
from pathlib import Path

import pytest
from safetensors.torch import load_file

from support import histories, jobs, stacks
from support.protect_jobs import SCRIPTS

pytestmark = pytest.mark.slow("two launches under each launcher")
IMAGES = {"transformers": stacks.TRANSFORMERS, "lightning": stacks.LIGHTNING}


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    @cache
    def named(framework):
        return histories.Program(
            framework,
            (str(SCRIPTS / f"history_{framework}.py"),),
            stacks.environment(IMAGES[framework]),
            tmp_path_factory.mktemp(framework),
            checkpoints="*/*.ckpt" if framework == "lightning" else "*/checkpoint-*",
        )

    return named


@pytest.mark.parametrize(
    ("framework", "ending", "change"),
    [
        *histories.pairs("transformers", ("callback", "callbacks"), ("finished", "length")),
        *histories.pairs("lightning", ("callback", "nothing"), ("finished", "branch")),
    ],
)
def test_the_second_launch_is_that_of_the_frameworks_own_resume(program, framework, ending, change):
    histories.check(program(framework), ending, change)


RELAUNCHED = Path(__file__).parent / "fixtures" / "relaunched.py"
CONTINUES = ("--checkpoint-dir", "saved", "--resume", "latest")


def trained(folder, framework, *settings, options=CONTINUES):
    """The lines with the weights after each step, and the messages. Without `options`, torchrun runs the script."""
    variables = stacks.environment(IMAGES[framework])
    if options:
        ended = jobs.job(folder, 1, RELAUNCHED, framework, *settings, options=("--protect", *options), env=variables)
    else:
        torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
        ended = jobs.execute(folder, [*torchrun, str(RELAUNCHED), framework, *settings], env=variables)
    assert ended.code == 0, ended.err
    return [line for line in ended.out.splitlines() if line.startswith("step ")], ended.err


def test_transformers_continues_with_its_last_weights_until_early_stopping_has_finished_it(tmp_path):
    """Each launch ends by loading the best weights, which are those of step 2."""
    unbroken, _ = trained(tmp_path / "torchrun", "transformers", "patience=5", options=())
    assert len(unbroken) == 12
    assert trained(tmp_path, "transformers", "patience=3", "stop=5")[0] == unbroken[:5]
    assert trained(tmp_path, "transformers", "patience=3")[0] == unbroken[5:8]
    steps, messages = trained(tmp_path, "transformers", "patience=3")
    assert (steps, "at step 8, and early stopping has used up its patience of 3" in messages) == ([], True), messages
    exporting = (*CONTINUES, "--export-dir", "models")
    assert trained(tmp_path, "transformers", "patience=5", options=exporting)[0] == unbroken[8:]
    sums = {
        file.parent.name: load_file(file)["weight"].double().sum().item()
        for file in tmp_path.glob("models/*/model.safetensors")
    }
    after = {int(step): float(total) for _, step, total in map(str.split, unbroken)}
    assert sums == {
        "step-00000005": after[5],
        "step-00000008-best-00000002": after[2],
        "step-00000012-best-00000002": after[2],
    }


def test_lightning_stays_stopped_early_continues_in_its_folder_and_leaves_that_alone_in_a_branch(tmp_path):
    def files():
        return {str(path.relative_to(logs)): path.read_bytes() for path in logs.rglob("*") if path.is_file()}

    logs = tmp_path / "lightning_logs"
    unbroken, _ = trained(tmp_path / "torchrun", "lightning", "patience=9", options=())
    assert trained(tmp_path, "lightning", "patience=1")[0] == unbroken[:8]
    steps, messages = trained(tmp_path, "lightning", "patience=1")
    assert (steps, "at step 8, and early stopping has used up its patience of 1" in messages) == ([], True), messages
    assert trained(tmp_path, "lightning", "patience=3")[0] == unbroken[8:16]
    first = files()
    assert {name for name in first if not name.endswith(".yaml")} == {
        "version_0/checkpoints/epoch=3-step=16.ckpt",
        "version_0/metrics.csv",
    }
    assert len(first["version_0/metrics.csv"].splitlines()) == 1 + 16
    branch = ("--checkpoint-dir", "second", "--resume", "saved")
    assert trained(tmp_path, "lightning", "patience=9", options=branch)[0] == unbroken[16:]
    assert files().items() > first.items()
    assert "version_1/checkpoints/epoch=5-step=24.ckpt" in files()
