"""An experiment is branched and rolled back, and its scheduler only ever repeats a command."""

import json
import re

import pytest
import torch

from holdfast.ckpt.cli.app import main
from holdfast.ckpt.saver.step_selection import committed_steps
from holdfast.launcher.cli import drain, save, status

from support import jobs
from support.loopback import LoopbackJob
from support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.slow("several launches")]

SCRIPT = """
import json, os, sys, torch, holdfast
from pathlib import Path

api, until = sys.argv[1], int(os.environ["UNTIL"])
torch.manual_seed(0)
model = torch.nn.Linear(2, 2)
data = torch.utils.data.TensorDataset(torch.randn(16, 2), torch.randn(16, 2))
loss = torch.nn.functional.mse_loss
if api == "trainer":
    trainer = holdfast.Trainer(
        layers=[model], loss=loss, data=data, optimizer=torch.optim.Adam,
        microbatch_size=1, microbatches=1, shuffle=False,
    )
    for step in trainer.steps(until=until):
        print("trained", step.run().step, flush=True)
else:
    optimizer = torch.optim.Adam(model.parameters())
    if Path("own.pt").exists():
        for part, state in zip((model, optimizer), torch.load("own.pt")):
            part.load_state_dict(state)
    run = holdfast.protect(model, optimizer, **({"checkpoint_dir": os.environ["OWN"]} if api == "folder" else {}))
    for step, (x, y) in run.batches(torch.utils.data.DataLoader(data), until=until):
        print("trained", step + 1, flush=True)
        loss(model(x), y).backward()
        optimizer.step()
        optimizer.zero_grad()
    torch.save([model.state_dict(), optimizer.state_dict()], "own.pt")
Path("seen").write_text(json.dumps({"map": os.environ.get("HOLDFAST_RESUME_MAP"), "weight": model.weight.tolist()}))
"""


def plain_weight(steps):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 2)
    inputs, targets = torch.randn(16, 2), torch.randn(16, 2)
    optimizer = torch.optim.Adam(model.parameters())
    for step in steps:
        torch.nn.functional.mse_loss(model(inputs[step - 1 : step]), targets[step - 1 : step]).backward()
        optimizer.step()
        optimizer.zero_grad()
    return model.weight.tolist()


@pytest.mark.parametrize("api", ["trainer", "loop", "folder"])
def test_a_branch_is_requeued_and_rolled_back_with_a_skip_under_one_command(tmp_path, api):
    (tmp_path / "train.py").write_text(SCRIPT)
    suffix = "-own" if api == "folder" else ""

    def launch(name, until, *options, faults=None):
        variables = {"UNTIL": str(until), "OWN": name + suffix}
        options = (f"--experiment={name}", *options)
        ended = jobs.job(tmp_path, 1, tmp_path / "train.py", api, options=options, env=variables, faults=faults)
        assert (ended.code, "NOT exact" in ended.err) == (0, False), ended.err
        told = [event["event"] for event in ended.events if event["event"] in ("branched", "rolled_back")]
        steps = list(map(int, re.findall(r"trained (\d+)", ended.out)))
        return json.loads((tmp_path / "seen").read_text()) | {"steps": steps}, told

    launch("first", 2)
    usual = (f"--resume=first{suffix}", "--resume-map=lr=script")
    seen, told = launch("second", 4, *usual)
    assert (seen["steps"], seen["map"], told) == ([3, 4], "lr=script", ["branched"])
    seen, told = launch("second", 8, *usual)
    assert (seen["steps"], seen["map"], told) == ([5, 6, 7, 8], None, [])
    assert main(["rollback", str(tmp_path / f"second{suffix}"), "4", "--skip-steps", "5:6"]) == 0
    seen, told = launch("second", 9, *usual, faults=["rank=0,step=6"])
    assert (seen["weight"], told) == (plain_weight([1, 2, 3, 4, 7, 8, 9]), ["rolled_back"])


@pytest.mark.parametrize("api", ["trainer", "loop"])
def test_two_identical_trainings_are_equal_although_one_was_interrupted(tmp_path, api, capsys):
    for name, untils, faults in (("calm", [6], None), ("rough", [2, 6], ["rank=0,step=5"])):
        (tmp_path / name).mkdir()
        (script := tmp_path / name / "train.py").write_text(SCRIPT)
        for until in untils:
            options = ("--experiment=run", "--checkpoint-keep-every=2")
            ended = jobs.job(script.parent, 1, script, api, options=options, env={"UNTIL": str(until)}, faults=faults)
            assert ended.code == 0, ended.err
    assert main(["diff", str(tmp_path / "calm/run"), str(tmp_path / "rough/run")]) == 0, capsys.readouterr().out
    assert main(["diff", str(tmp_path / "calm/run"), str(tmp_path / "rough/run/step-00000002")]) == 1


ENDLESS = """
import os, time, torch, holdfast
data = torch.utils.data.TensorDataset(torch.ones(64, 2), torch.ones(64, 2))
trainer = holdfast.Trainer(
    layers=[torch.nn.Linear(2, 2)], loss=torch.nn.functional.mse_loss, data=data, optimizer=torch.optim.Adam,
    microbatch_size=1, microbatches=2, stages=1,
)
for step in trainer.steps(until=100_000):
    step.run()
    time.sleep(0.1)
"""


def test_a_login_node_saves_and_drains_a_job_on_two_hosts_through_its_folder(tmp_path, monkeypatch, capsys):
    (tmp_path / "train.py").write_text(ENDLESS)
    (tmp_path / "login").mkdir()
    run = tmp_path / "run"
    with LoopbackJob(tmp_path, 2) as job:
        for host in range(2):
            job.start(host, f"--experiment={run}", "--min-ranks=1", "--checkpoint-keep=1", str(tmp_path / "train.py"))
        wait_for(lambda: list(run.glob(".owner-*")), jobs.DEADLINE_S, job.output, process=job.agents[0])
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "login"))

        def reply(command, *words):
            assert command.main([*words, "--json"]) == 0
            return json.loads(capsys.readouterr().out.splitlines()[-1])

        first = reply(save, str(run))["step"]
        state = reply(status, str(run))
        assert (len(state["ranks"]), state["checkpoint"]["step"]) == (2, first)
        assert drain.main(["1", "--job", str(run)]) == 0
        wait_for(lambda: reply(status, str(run))["generation"] > state["generation"], jobs.DEADLINE_S, job.output)
        second = reply(save, str(run))["step"]
        assert second > state["step"]
        assert {first, second} <= committed_steps(run).keys()


def test_a_rollback_starts_a_new_curve_which_later_launches_continue(tmp_path):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    writer = "from torch.utils.tensorboard import SummaryWriter\nwriter = SummaryWriter()\ntorch.manual_seed(0)"
    script = SCRIPT.replace("torch.manual_seed(0)", writer)
    (tmp_path / "train.py").write_text(f"{script}writer.add_scalar('until', 0, until)\nwriter.close()\n")
    for until in (2, 4, 3, 5):
        if until == 3:
            assert main(["rollback", str(tmp_path / "run"), "2"]) == 0
        variables = {"UNTIL": str(until)}
        ended = jobs.job(tmp_path, 1, tmp_path / "train.py", "trainer", options=("--experiment=run",), env=variables)
        assert ended.code == 0, ended.err
    runs = [EventAccumulator(str(path), purge_orphaned_data=False).Reload() for path in tmp_path.glob("runs/*")]
    assert sorted([point.step for point in run.Scalars("until")] for run in runs) == [[2, 4], [3, 5]]
