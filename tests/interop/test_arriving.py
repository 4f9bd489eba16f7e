"""A job resumes from the checkpoint of another framework, and a framework's trainer resumes with other batches."""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path
from statistics import fmean

import pytest

from holdfast.ckpt.cli import main

from support import stacks, warm
from support.jobs import DEADLINE_S

pytestmark = pytest.mark.slow("jobs that import the frameworks")
FIXTURES = Path(__file__).parent / "fixtures"
KILL = ("--faults", "rank=1,step=23")
long = pytest.mark.long


def launch(folder, launcher, ranks, script, way, *arguments):
    """The exit code and the output. The ranks write to `folder / way`, with their number as a suffix."""
    out = folder / way
    command = [sys.executable, "-m", *launcher, "--nproc-per-node", ranks, FIXTURES / script, way, out, *arguments]
    modules = stacks.DEEPSPEED if way in ("zero2", "engine") else stacks.TRANSFORMERS
    with open(log := out.with_suffix(".log"), "w") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        process = warm.Popen(list(map(str, command)), cwd=folder, env=stacks.environment(modules), **streams)
    try:
        return process.wait(DEADLINE_S), log.read_text()
    finally:
        process.terminate()


def train(folder, launcher, ranks, way, *arguments):
    """The mean loss of each step, and the output."""
    out = folder / way
    code, output = launch(folder, launcher, ranks, "arriving.py", way, *arguments)
    assert code == 0, output
    each = [dict(map(json.loads, Path(f"{out}.{rank}").read_text().splitlines())) for rank in range(ranks)]
    return {step: fmean(one[step] for one in each if step in one) for step in set().union(*each)}, output


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    """Returns the checkpoint of step 20 and the later losses of a framework that runs without Holdfast."""
    made = {}

    def of(way, *arguments):
        if (way, arguments) not in made:
            folder = tmp_path_factory.mktemp(way)
            ranks = 2 if way == "zero2" else 1
            losses, _ = train(folder, ["torch.distributed.run", "--standalone"], ranks, way, *arguments)
            saved = folder / f"{way}.d" / ("step=20.ckpt" if way == "lightning" else "checkpoint-20")
            made[way, arguments] = saved, {step: losses[step] for step in range(21, 41)}
        return made[way, arguments]

    return of


def resumed(folder, checkpoint, ranks, way, *options, arguments=()):
    return train(folder, ["holdfast.launcher.cli", "run", "--resume", checkpoint, *options], ranks, way, *arguments)


@pytest.mark.usefixtures("deepspeed")
@pytest.mark.parametrize(
    ("source", "way", "ranks", "options"),
    [
        ("zero2", "pipeline", 3, ()),
        ("zero2", "fsdp2", 2, KILL),
        pytest.param("zero2", "pipeline", 2, KILL, marks=long),
        pytest.param("zero2", "transformers", 2, ("--protect", "--faults", "rank=1,step=23,at=commit"), marks=long),
        pytest.param("zero2", "lightning", 1, ("--protect",), marks=long),
        pytest.param("transformers", "engine", 2, (), marks=long),
        pytest.param("transformers", "pipeline", 1, (), marks=long),
        pytest.param("lightning", "fsdp2", 3, (), marks=long),
    ],
)
def test_the_next_20_losses_are_those_of_the_other_framework(source, way, ranks, options, original, tmp_path):
    checkpoint, expected = original(source)
    losses, output = resumed(tmp_path, checkpoint, ranks, way, *options)
    assert losses == pytest.approx(expected, abs=1e-5, rel=0), output
    assert output.count("with the checkpoint. Not carried over: the random generators. Note: ") == 1, output
    assert "changed before the loop resumed" not in output, output
    assert ("recovered in" in output) == ("--faults" in options), output


@long
@pytest.mark.usefixtures("deepspeed")
def test_a_converted_checkpoint_resumes_like_its_source(original, tmp_path):
    checkpoint, expected = original("zero2")
    assert main(["convert", str(checkpoint), str(tmp_path / "converted"), "--allow-lossy"]) == 0
    assert resumed(tmp_path, tmp_path / "converted", 1, "pipeline")[0] == pytest.approx(expected, abs=1e-5, rel=0)


@long
@pytest.mark.usefixtures("deepspeed")
def test_bfloat16_continues_from_deepspeeds_master_weights(original, tmp_path):
    """The Trainer rounds its gradients to bfloat16 in other sums than DeepSpeed does."""
    checkpoint, expected = original("zero2", "bf16")
    losses, output = resumed(tmp_path, checkpoint, 2, "pipeline", arguments=["bf16"])
    assert losses == pytest.approx(expected, abs=1e-3, rel=0)
    assert "precision" not in output
    assert resumed(tmp_path, checkpoint, 2, "engine", arguments=["bf16"])[0] == pytest.approx(expected, abs=1e-5, rel=0)


@long
@pytest.mark.parametrize("way", ["transformers", "lightning"])
def test_a_trainer_reads_each_sample_once_after_its_ranks_batch_size_and_accumulation_change(way, tmp_path):
    """Ten samples are used, so the rest does not begin with a batch of the second job."""
    run = ["holdfast.launcher.cli", "run", "--protect", "--checkpoint-dir", "run", "--checkpoint-every", "1"]
    run.append("--no-keep-global-batch")
    _, output = launch(tmp_path, [*run, "--max-restarts", "0"], 1, "rebatched.py", way, 5, 2, 1)
    assert "RuntimeError: stopped" in output
    code, output = launch(tmp_path, [*run, "--resume", "latest"], 2, "rebatched.py", way, 2, 1)
    assert code == 0, output
    read = Counter(int(word) for file in tmp_path.glob(f"{way}.[01]") for word in file.read_text().split())
    padding = 2 if way == "transformers" else 0  # Accelerate fills the last batches of the 50 that were left.
    assert [read[sample] for sample in range(60) if read[sample] != 2] == [3] * padding, output
    assert output.count("the loader's batch size is 5 in the checkpoint and 2 here") == 1, output
    assert "the number of batches in a step is 2 in the checkpoint and 1 here" in output
