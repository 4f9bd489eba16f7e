"""A job knows its folder and its code, and keeps its trackers' runs from one launch to the next."""

import shutil

import pytest

from support import jobs
from support.jobs import DEADLINE_S
from support.loopback import LoopbackJob
from support.waiting import wait_for

pytestmark = pytest.mark.slow("several launches")

EDITED = """
import os, pathlib, sys, torch, holdfast
sys.path.insert(0, os.path.dirname(__file__))
import objective

def before(step):
    marker = pathlib.Path("edited")
    if step == 6 and os.environ["RANK"] == "1" and not marker.exists():
        marker.touch()
        path = pathlib.Path(objective.__file__)
        path.write_text(path.read_text().replace("= 2", "= 4  # edited"))
        os.utime(path, (0, 0))
        os.kill(os.getpid(), 9)

torch.manual_seed(0)
x = torch.randn(64, 4)
if sys.argv[1] == "trainer":
    trainer = holdfast.Trainer(
        layers=[torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)], loss=objective.loss, optimizer=torch.optim.AdamW,
        data=torch.utils.data.TensorDataset(x, x), microbatch_size=2, microbatches=2, stages=1,
    )
    for step in trainer.steps(until=10):
        before(step.number)
        step.run()
else:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    optimizer = torch.optim.AdamW(model.parameters())
    run = holdfast.protect(model, optimizer)
    for step in run.steps(until=10):
        before(step)
        objective.loss(model(x), x).backward()
        optimizer.step()
        optimizer.zero_grad()
os.write(1, f"power {objective.POWER}\\n".encode())
"""
OBJECTIVE = "POWER = 2\ndef loss(out, y): return (out - y).pow(POWER).mean()\n"


@pytest.mark.parametrize("api", ["trainer", "ddp"])
def test_an_edited_file_stops_a_recovery_and_all_ranks_run_its_new_version_if_that_is_allowed(tmp_path, api):
    (tmp_path / "train.py").write_text(EDITED)
    (tmp_path / "objective.py").write_text(OBJECTIVE)
    if api == "ddp":
        stopped = jobs.job(tmp_path, 2, tmp_path / "train.py", api, options=("--checkpoint-dir", "stopped"))
        assert (stopped.code != 0, "power" in stopped.out) == (True, False), stopped.err
        assert "because objective.py has changed during the job" in stopped.err
        assert list((tmp_path / "stopped").glob("step-*"))
        (tmp_path / "objective.py").write_text(OBJECTIVE)
        for left in ("edited", "events.jsonl"):
            (tmp_path / left).unlink()
    options = ("--checkpoint-dir", "saved", "--allow-inexact", "all")
    ended = jobs.job(tmp_path, 2, tmp_path / "train.py", api, options=options)
    assert ended.code == 0, ended.err
    assert ended.out.split("\n")[:2] == ["power 4"] * 2, ended.err
    (recovery,) = [event for event in ended.events if event["event"] == "recovery"]
    assert (recovery["exact"], recovery["resume_step"] >= 3) == (False, True), ended.err
    assert "NOT exact" in ended.err
    assert "the code has changed during the job: objective.py" in ended.err


@pytest.mark.long
def test_warm_standbys_do_not_block_a_trainer_that_has_its_own_process_group(tmp_path):
    (tmp_path / "train.py").write_text(f"import torch\ntorch.distributed.init_process_group('gloo')\n{EDITED}")
    (tmp_path / "objective.py").write_text(OBJECTIVE)
    (tmp_path / "edited").touch()
    ended = jobs.job(
        tmp_path, 2, tmp_path / "train.py", "trainer", options=("--warm-standbys",), faults=["rank=1,step=5"]
    )
    assert (ended.code, ended.started()) == (0, {0: 1, 1: 2}), ended.err
    assert ended.err.count("ignoring --warm-standbys") == 1


STAGES = """
import sys, torch, holdfast

def train(rate, steps):
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), rate)
    run = holdfast.protect(model, optimizer)
    for _ in range(run.step, steps):
        model(torch.ones(1)).backward()
        optimizer.step()
        run.commit()
    return run

if "skip" not in sys.argv:
    train(0.1, 3).end()
train(float(sys.argv[1]), int(sys.argv[2])).end()
"""


@pytest.mark.long
def test_the_last_stage_may_be_extended_but_a_finished_job_gives_no_state_to_another(tmp_path):
    (tmp_path / "train.py").write_text(STAGES)
    for arguments, code, message in (
        ("0.2 5", 0, "step 5 saved"),
        ("0.3 8", 2, "differs from this one in the positional arguments"),
        ("0.3 8 named", 0, "changed since the checkpoint: the positional arguments"),
        ("0.3 3 skip", 2, "differs in the line that starts it"),
        ("0.4 8", 2, "holds a finished training"),
        ("0.2 5", 2, "the optimizer's lr (0.3 to 0.2)"),
        ("0.3 8 named", 0, "resuming from step 3"),
    ):
        options = ("--checkpoint-dir", "saved", "--resume", "saved" if "named" in arguments else "latest")
        ended = jobs.job(tmp_path, 1, tmp_path / "train.py", *arguments.split(), options=options)
        assert (ended.code, message in ended.err) == (code, True), ended.err


COUNTER = """
import datetime, os, pathlib, sys, time, torch, holdfast
from torch.utils.tensorboard import SummaryWriter

writer = SummaryWriter(flush_secs=3600, max_queue=1000) if "tracked" in sys.argv and os.environ["RANK"] == "0" else None
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in holdfast.protect(model, optimizer).steps(until=int(sys.argv[1])):
    while step == 2 and pathlib.Path(os.path.dirname(__file__), "wait").exists():
        pathlib.Path("waiting").touch()
        time.sleep(0.05)
    optimizer.zero_grad()
    model(torch.ones(1)).backward()
    optimizer.step()
    if writer:
        writer.add_scalar("step", step, step)
if writer:
    writer.close()
"""


@pytest.fixture
def script(tmp_path):
    (tmp_path / "train.py").write_text(COUNTER)
    return tmp_path / "train.py"


def test_a_second_job_is_refused_the_folder_of_a_job_on_two_hosts(tmp_path, script):
    saving = ("--checkpoint-dir", str(tmp_path / "saved"), "--resume", "latest")
    (tmp_path / "wait").touch()
    with LoopbackJob(tmp_path, 2) as first:
        for host in range(2):
            first.start(host, *saving, str(script), "4")
        wait_for((tmp_path / "host1" / "waiting").exists, DEADLINE_S, first.output, process=first.agents[0])
        wait_for(lambda: list(tmp_path.glob("saved/.owner-*")), DEADLINE_S)
        second = jobs.job(tmp_path / "second", 1, script, "4", options=saving)
        assert (second.code, second.started()) == (2, {})
        assert len(second.err.splitlines()) == 1
        assert f"is in use by job {first.name} on " in second.err
        (tmp_path / "wait").unlink()
        assert first.wait([0, 1], DEADLINE_S) == [0, 0], first.output()
    assert list(tmp_path.glob("saved/.owner-*")) == []


@pytest.mark.long
def test_a_launch_that_would_halve_the_batch_is_refused_and_loses_nothing(tmp_path, script):
    def launch(ranks, steps, *options):
        options = ("--checkpoint-dir", "saved", "--resume", "latest", *options)
        return jobs.job(tmp_path, ranks, script, str(steps), options=options, keeps_batch=True)

    assert launch(2, 2).code == 0
    refused = launch(1, 4)
    assert refused.code == 2, refused.err
    assert "on 1 in place of 2 ranks, a step would have 0.5 times its samples" in refused.errors[0]
    assert [path.name for path in tmp_path.glob("saved/step-*")] == ["step-00000002"]
    allowed = launch(1, 4, "--no-keep-global-batch")
    assert (allowed.code, "resuming from step 2" in allowed.err) == (0, True), allowed.err


@pytest.mark.long
@pytest.mark.parametrize(("name", "steps"), [("{0:%Y%m%d-%H%M%S}", [[0, 1, 2, 3]]), ("run{1}", [[0, 1], [2, 3]])])
def test_a_resume_continues_a_tensorboard_folder_that_is_named_after_the_clock(name, steps, tmp_path, script):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    folder = f'"runs/{name}".format(datetime.datetime.now(), sys.argv[1])'
    text = COUNTER.replace("SummaryWriter(", f"SummaryWriter({folder}, ")
    script.write_text(text.replace("step, step)", "step, step); writer.flush()"))
    options = ("--checkpoint-dir", "saved", "--resume", "latest")
    for until, faults in (("2", None), ("4", ["rank=0,step=4"])):
        ended = jobs.job(tmp_path, 1, script, until, "tracked", options=options, faults=faults)
        assert ended.code == 0, ended.err
    folders = {path.parent.resolve() for path in tmp_path.glob("runs/*/events.*")}
    runs = [EventAccumulator(str(path), purge_orphaned_data=False).Reload() for path in folders]
    assert sorted(sorted({point.step for point in run.Scalars("step")}) for run in runs) == steps


def test_a_job_has_one_curve_without_gaps_and_a_copy_of_its_folder_starts_another(tmp_path, script):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    def launch(folder, steps, **more):
        options = ("--checkpoint-dir", folder, "--resume", "latest")
        ended = jobs.job(tmp_path, 2, script, str(steps), "tracked", options=options, **more)
        assert ended.code == 0, ended.err
        return ended

    def curves():
        runs = [EventAccumulator(str(path), purge_orphaned_data=False).Reload() for path in tmp_path.glob("runs/*")]
        return sorted(sorted({point.step for point in run.Scalars("step")}) for run in runs)

    launch("saved", 8, faults=["rank=1,step=6"])
    assert curves() == [list(range(8))], "the healthy rank has flushed before it was replaced"
    script.write_text(f"# another line\n{COUNTER}")
    assert "the code has changed since the checkpoint: train.py" in launch("saved", 10).err
    assert curves() == [list(range(10))]
    shutil.copytree(tmp_path / "saved", tmp_path / "copied")
    assert "the code has changed" not in launch("copied", 12).err
    assert curves() == [list(range(10)), [10, 11]]
