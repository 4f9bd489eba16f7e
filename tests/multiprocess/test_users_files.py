"""A job changes nothing that its user has put under the names that it uses, and depends on none of those names."""

import contextlib
import os
import random
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.ckpt.saver.experiment import stored_in
from holdfast.ckpt.saver.step_selection import committed_steps, name_of
from holdfast.ckpt.tensors import load

from compatibility.commands import call, clean_environment
from support import warm
from support.jobs import DEADLINE_S
from support.variants import long_except, sample_size

pytestmark = pytest.mark.slow("several launches")

STEPS = 12
SCRIPT = """
import os, pathlib, sys, time, torch, holdfast

def before(step):
    time.sleep(0.1)
    for event in pathlib.Path().glob(f"*-at-{step}"):
        event.unlink()
        if event.name.startswith("kill"):
            os.kill(os.getpid(), 9)
        os.kill(int(pathlib.Path("agent").read_text()), 15)
        time.sleep(1)

torch.manual_seed(0)
x = torch.randn(64, 4)
if sys.argv[1] == "trainer":
    trainer = holdfast.Trainer(
        layers=[torch.nn.Linear(4, 4)], loss=torch.nn.functional.mse_loss, optimizer=torch.optim.AdamW,
        data=torch.utils.data.TensorDataset(x, x), microbatch_size=2, microbatches=2, stages=1,
    )
    for step in trainer.steps(until=12):
        before(step.number)
        step.run()
else:
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.AdamW(model.parameters())
    for step in holdfast.protect(model, optimizer).steps(until=12):
        before(step)
        model(torch.randn(2, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
"""


def launch(folder, api, experiment="run", models="models"):
    (folder / "train.py").write_text(SCRIPT)
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--standalone", "--snapshot-every=1"]
    command += [f"--experiment={experiment}", f"--export-dir={models}", "--checkpoint-every=2", "train.py", api]
    with open(folder / "log", "a") as log:
        options = {"cwd": folder, "env": clean_environment() | {"HOLDFAST_REPORT": "1"}, "stdin": subprocess.DEVNULL}
        with warm.Popen(command, stdout=log, stderr=log, **options) as job:
            try:
                (folder / "agent").write_text(str(job.pid))
                return job.wait(DEADLINE_S)
            finally:
                job.kill()


def weights_in(path):
    return {name: value.tolist() for name, value in load(path).items()}


@pytest.fixture(scope="module", params=long_except(("protect", "trainer"), "protect"))
def unbroken(request, tmp_path_factory):
    """The API, the last weights, and every name that appeared in the two folders, however briefly."""
    folder = tmp_path_factory.mktemp("unbroken")
    names, ended = set(), threading.Event()

    def look():
        names.update(path.relative_to(folder) for place in ("run", "models") for path in (folder / place).glob("*"))

    def watch():
        while not ended.wait(0.01):
            with contextlib.suppress(OSError):
                look()

    (watcher := threading.Thread(target=watch)).start()
    try:
        assert launch(folder, request.param) == 0, (folder / "log").read_text()
    finally:
        ended.set()
        watcher.join()
    look()
    assert {"latest", "report.html", "holdfast-logs"} <= {name.name for name in names}
    names |= {Path(place, name_of(step)) for place in ("run", "models") for step in range(1, STEPS + 1)}
    names |= {Path("run/best"), Path("models/best"), Path("models/latest")}
    # Only its random name tells a checkpoint that is half removed from another folder.
    kept = sorted(name for name in names if ".removed-" not in name.name)
    return request.param, weights_in(folder / "models" / name_of(STEPS)), kept


def occupy(path, chance, elsewhere):
    path.parent.mkdir(exist_ok=True)
    if chance.random() < 0.5:
        path.symlink_to(path := elsewhere / f"{chance.getrandbits(64):x}")
        if chance.random() < 0.3:
            return
    if chance.random() < 0.5:
        path.mkdir()
        path /= chance.choice(["notes.txt", "events.jsonl", "model.safetensors"])
    path.write_bytes(chance.choice([b"mine\n", b'{"id": "mine"}', b"<p>0.91</p>", chance.randbytes(5000)]))


def content_of(path):
    if path.is_symlink():
        return os.readlink(path)
    return {inner.name: content_of(inner) for inner in path.iterdir()} if path.is_dir() else path.read_bytes()


@pytest.mark.parametrize("seed", range(sample_size(1, 8)))
def test_the_users_entries_outlast_kills_a_requeue_and_a_move(tmp_path, unbroken, seed):
    api, weights, names = unbroken
    chance = random.Random(seed)
    last = Path("models", name_of(STEPS))
    names = [name for name in names if name != last or seed % 2]
    (elsewhere := tmp_path / "elsewhere").mkdir()
    for name in names:
        occupy(tmp_path / name, chance, elsewhere)
    before = [content_of(path) for path in (elsewhere, *(tmp_path / name for name in names))]
    for event in (f"kill-at-{chance.randint(2, 4)}", f"stop-at-{chance.randint(5, 6)}", "kill-at-10"):
        (tmp_path / event).touch()

    assert launch(tmp_path, api) == 75, (tmp_path / "log").read_text()
    experiment = stored_in(tmp_path / "run")
    (moved := tmp_path / "moved").mkdir()
    for place in ("run", "models"):
        (tmp_path / place).rename(moved / place)
    code = launch(tmp_path, api, "moved/run", "moved/models")

    log = (tmp_path / "log").read_text()
    assert [content_of(path) for path in (elsewhere, *(moved / name for name in names))] == before
    assert (list(tmp_path.glob("*-at-*")), log.count("resuming from step")) == ([], 1), log
    assert "could not" not in log
    assert stored_in(moved / "run") == replace(experiment, exports=(*experiment.exports, str(moved / "models")))
    steps = committed_steps(moved / "run")
    assert (len(steps), weights_in(steps[STEPS])) == (3, weights), log
    # Whatever reads the last model folder would find the user's entry, so the exit code cannot be 0 then.
    assert (code, weights_in(moved / f"{last}{'-2' * (last in names)}")) == (int(last in names), weights), log
    assert "report-2.html (2 launches" in log
    assert call("report", moved / "run", "--json")[0] == 0
