"""What a script has chosen or loaded itself beats what --experiment implies."""

import json
import shutil
import textwrap

import pytest

from holdfast.ckpt.cli.app import main

from support import jobs, warm
from support.loopback import LoopbackJob

LONG = pytest.mark.long
pytestmark = pytest.mark.slow("several launches")
SCRIPT = """
import json, os, sys, time
from pathlib import Path

import torch
import holdfast

until, named = int(sys.argv[1]), json.loads(sys.argv[2])
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
loader = torch.utils.data.DataLoader(torch.randn(7, 2))
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
if Path("own.pt").exists():
    for part, state in zip((model, optimizer), torch.load("own.pt")):
        part.load_state_dict(state)
run = holdfast.protect(model, optimizer, **named)
for step, batch in run.batches(loader, until=until):
    with open("steps", "a") as file:
        print(step, file=file)
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    deadline = time.monotonic() + 60
    while step == 6 and "AWAITS" in os.environ and not any(Path().glob(os.environ["AWAITS"])):
        assert time.monotonic() < deadline, "no periodic checkpoint"
        time.sleep(0.01)
torch.save([model.state_dict(), optimizer.state_dict()], "last.pt")
Path("weights").write_text(repr(model.weight.tolist()))
"""
FRAMEWORK = """
import sys
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments


class Net(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(torch.nn.functional.dropout(x)).square().mean()}


torch.manual_seed(0)
model = Net(3, 2)
options = {"lr_scheduler_type": "constant", "per_device_train_batch_size": 2, "use_cpu": True, "disable_tqdm": True}
arguments = TrainingArguments("out", max_steps=int(sys.argv[1]), learning_rate=0.05, **options)
trainer = Trainer(model, arguments, train_dataset=[{"x": row} for row in torch.randn(8, 3)])
trainer.train(resume_from_checkpoint=any(Path("out").glob("checkpoint-*")))
Path("weights").write_text(repr(model.weight.tolist()))
"""


def launch(folder, until, *options, code=0, faults=(), env=None, script=SCRIPT, **named):
    """The steps that the launch has trained, and its result."""
    folder.mkdir(exist_ok=True)
    (folder / "train.py").write_text(script)
    (folder / "steps").write_text("")
    arguments = (str(until), json.dumps(named))
    ended = jobs.job(folder, 1, folder / "train.py", *arguments, options=options, faults=list(faults), env=env or {})
    assert ended.code == code, ended.err
    return [int(step) for step in (folder / "steps").read_text().split()], ended


def saved(folder):
    return sorted(int(path.name.removeprefix("step-")) for path in folder.glob("step-*"))


def test_the_scripts_folder_and_intervals_apply_and_the_newest_checkpoint_of_both_folders_is_resumed(tmp_path):
    launch(tmp_path, 2, "--experiment=run")
    named = {"checkpoint_dir": "saved", "checkpoint_every": 4, "every": 1}
    steps, ended = launch(tmp_path, 8, "--experiment=run", env={"AWAITS": "saved/step-*"}, **named)
    assert (steps[0], saved(tmp_path / "run"), saved(tmp_path / "saved")[-1]) == (2, [2], 8)
    assert not [event for event in ended.events if event["event"] == "snapshot_interval"]
    assert not list((tmp_path / "run").glob(".owner-*"))
    steps, _ = launch(tmp_path, 12, "--experiment=run", faults=["rank=0,step=11,at=commit"], **named)
    assert (steps[0], saved(tmp_path / "run"), saved(tmp_path / "saved")[-1]) == (8, [2], 12)


@LONG
def test_a_typed_folder_beats_the_scripts_but_leaves_its_interval(tmp_path):
    named = {"checkpoint_dir": "saved", "checkpoint_every": 4, "every": 1}
    launch(tmp_path, 8, "--experiment=run", "--checkpoint-dir=typed", env={"AWAITS": "typed/step-*"}, **named)
    assert (saved(tmp_path / "typed")[-1], (tmp_path / "saved").exists()) == (8, False)


@LONG
def test_a_named_checkpoint_is_not_passed_over_for_a_newer_one_in_the_scripts_folder(tmp_path):
    for until in (2, 4):
        launch(tmp_path, until, "--experiment=run", checkpoint_dir="saved")
    options = ("--experiment=branch", "--resume=saved/step-00000002")
    _, ended = launch(tmp_path, 6, *options, code=2, checkpoint_dir="saved")
    assert "--resume names step 2" in ended.errors[-1]


@LONG
@pytest.mark.parametrize("is_named", [False, True])
def test_a_newer_checkpoint_that_a_loop_has_loaded_wins_unless_another_is_named(tmp_path, is_named):
    launch(tmp_path / "plain", 20)
    launch(tmp_path / "own", 9)
    launch(tmp_path, 3, "--experiment=run")
    (tmp_path / "own/last.pt").rename(tmp_path / "own.pt")
    options = ("--experiment=run", *["--resume=run/step-00000003"] * is_named)
    steps, ended = launch(tmp_path, 15, *options, faults=["rank=0,step=10,at=commit", "rank=0,step=13,at=commit"])
    assert (min(steps), "NOT exact" in ended.err) == (3 if is_named else 9, False), ended.err
    assert launch(tmp_path, 20, "--experiment=run")[0] == list(range(15, 20))
    assert (tmp_path / "weights").read_text() == (tmp_path / "plain/weights").read_text()


@LONG
def test_the_code_after_an_epoch_is_not_repeated_for_a_checkpoint_that_it_has_written(tmp_path):
    loop = "for step, batch in run.batches(loader, until=until):\n"
    head, body = SCRIPT.split(loop)
    body, tail = body.split("torch.save([model")
    epochs = "for epoch in run.epochs(until):\n    for step, batch in run.batches(loader):\n"
    script = head + epochs + textwrap.indent(body, "    ") + "    model.weight.data.mul_(0.5)\ntorch.save([model" + tail
    launch(tmp_path / "plain", 3, script=script)
    launch(tmp_path / "own", 2, script=script)
    launch(tmp_path, 1, "--experiment=run", script=script)
    (tmp_path / "own/last.pt").rename(tmp_path / "own.pt")
    launch(tmp_path, 3, "--experiment=run", script=script)
    assert (tmp_path / "weights").read_text() == (tmp_path / "plain/weights").read_text()


@LONG
@pytest.mark.usefixtures("with_transformers")
def test_a_finished_checkpoint_of_transformers_is_saved_and_still_wins_when_the_job_is_extended(tmp_path):
    launch(tmp_path, 3, "--experiment=run", script=FRAMEWORK)
    launch(tmp_path, 8, script=FRAMEWORK)
    shutil.copytree(tmp_path / "out", tmp_path / "plain/out")
    launch(tmp_path, 8, "--experiment=run", script=FRAMEWORK)
    assert saved(tmp_path / "run") == [3, 8]
    launch(tmp_path, 12, "--experiment=run", script=FRAMEWORK)
    launch(tmp_path / "plain", 12, script=FRAMEWORK)
    assert (tmp_path / "weights").read_text() == (tmp_path / "plain/weights").read_text()


@LONG
@pytest.mark.usefixtures("with_transformers")
def test_transformers_own_checkpoints_of_abandoned_steps_do_not_undo_a_rollback(tmp_path):
    launch(tmp_path / "direct", 8, "--experiment=run", "--skip-steps=4:5", script=FRAMEWORK)
    launch(tmp_path, 8, "--experiment=run", "--checkpoint-keep-every=3", script=FRAMEWORK)
    abandoned = (tmp_path / "weights").read_text()
    assert main(["rollback", str(tmp_path / "run"), "3", "--skip-steps", "4:5"]) == 0
    launch(tmp_path, 8, "--experiment=run", script=FRAMEWORK)
    assert (tmp_path / "weights").read_text() == (tmp_path / "direct/weights").read_text() != abandoned
    assert saved(tmp_path / "run") == [3, 6, 8]


@pytest.fixture
def with_transformers(monkeypatch):
    monkeypatch.setenv(warm.MODULES, warm.TRANSFORMERS)


@LONG
def test_several_hosts_save_to_the_scripts_folder(tmp_path):
    grouped = 'import holdfast\ntorch.distributed.init_process_group("gloo")\n'
    (tmp_path / "train.py").write_text(SCRIPT.replace("import holdfast\n", f"{grouped}os.chdir({str(tmp_path)!r})\n"))
    options = ("--experiment", str(tmp_path / "run"), "--nproc-per-node", "1", "--standbys", "0")
    with LoopbackJob(tmp_path, 2) as job:
        for host in range(2):
            job.start(host, *options, str(tmp_path / "train.py"), "8", json.dumps({"checkpoint_dir": "saved"}))
        assert job.wait(range(2), jobs.DEADLINE_S) == [0, 0], job.output()
    assert (saved(tmp_path / "run"), saved(tmp_path / "saved")[-1]) == ([], 8)
