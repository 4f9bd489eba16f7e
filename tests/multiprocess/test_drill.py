"""`holdfast run --drill` stops a job that would recover wrongly, and leaves the bits of any other unchanged."""

import re
import sys
import time
from itertools import product
from pathlib import Path

import pytest

from holdfast.launcher.records.files import open_run
from holdfast.launcher.records.summary import summarize

from support import jobs
from support.scripts.forgetful import LOST_IN_DRILL

FORGETFUL = Path(__file__).resolve().parents[1] / "support" / "scripts" / "forgetful.py"
HABITS = FORGETFUL.with_name("habits.py")
WEIGHTS = "the updated weights and optimizer state"
TRAINER = """
import sys, holdfast, torch
from torch import nn

data = torch.utils.data.TensorDataset(torch.linspace(0, 1, 256).view(64, 4), torch.ones(64, 1))
trainer = holdfast.Trainer(
    layers=[lambda: nn.Sequential(nn.Linear(4, 4), nn.Dropout(0.1)), lambda: nn.Linear(4, 1)], data=data,
    loss=nn.functional.mse_loss, optimizer=torch.optim.AdamW, microbatch_size=2, microbatches=2,
)
trainer.memory["losses"], smoothed = [], 9.0
for step in trainer.steps(until=16):
    loss = step.run().loss
    smoothed += 0.1 * (loss - smoothed)
    trainer.memory["losses"].append(smoothed if "forgets" in sys.argv else loss)
if trainer.rank == 0:
    print(trainer.memory["losses"])
"""
COMPILED = """
import os, holdfast, torch

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
if os.environ.get("HOLDFAST_INCARNATION", "0") == "0":
    torch.nn.init.ones_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
loss_of = torch.compile(lambda x: model(x).square().mean(), backend=lambda graph, inputs: print("compiled") or graph)
for step in holdfast.protect(model, optimizer).steps(12) if "RANK" in os.environ else range(12):
    batch = torch.randn(8, 4)
    loss_of(batch).backward()
    optimizer.step()
    optimizer.zero_grad()
print(model.weight.tolist())
"""


def drilled(folder, kind, *arguments, ranks=1, options=(), faults=None):
    arguments = ("--kind", kind, "--steps", "16", *arguments)
    return jobs.job(folder, ranks, FORGETFUL, *arguments, options=("--drill", *options), faults=faults)


def verdict(ended):
    (event,) = [event for event in ended.events if event["event"] == "drill"]
    return event


def summary(ended):
    run = summarize(open_run(str(ended.folder / "events.jsonl")).model, time.time())
    return run.recoveries, run.exactness


def in_ci(cases, *chosen):
    return [pytest.param(case, marks=() if case in chosen else pytest.mark.long) for case in cases]


def under_torchrun(folder, kind, ranks):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"]
    ended = jobs.execute(folder, [*command, str(FORGETFUL), "--kind", kind, "--steps", "16"])
    assert ended.code == 0, ended.err
    return (folder / "final.txt").read_text()


@pytest.fixture(scope="module")
def torchruns_weights(tmp_path_factory):
    return under_torchrun(tmp_path_factory.mktemp("torchrun"), "nothing", 2)


MODES = ("--every=1", "--noisy", "--commit")
WITHOUT_EVIDENCE = [*product(["late_counter"], MODES), ("optimizer", "--noisy")]
"""The kinds and modes in which the repeated steps show no difference."""


@pytest.mark.long
@pytest.mark.parametrize(("kind", "mode"), WITHOUT_EVIDENCE)
def test_lost_state_without_a_visible_effect_is_named_and_changes_nothing(tmp_path, kind, mode):
    ended = drilled(tmp_path, kind, mode)
    assert (ended.code, verdict(ended)["starts_over"]) == (0, True), ended.err
    assert f"warning: a restart loses {LOST_IN_DRILL[kind]} in main()" in ended.err
    if mode != "--noisy":
        assert (tmp_path / "final.txt").read_text() == under_torchrun(tmp_path / "torchrun", kind, 1)


def test_logging_habits_pass_with_plain_pytorchs_results_and_a_requeue_has_no_second_drill(tmp_path):
    jobs.reference(tmp_path / "plain", HABITS, "16")
    options = ("--drill", "--checkpoint-dir", "saved", "--checkpoint-every", "2", "--resume", "latest")
    ended = jobs.job(tmp_path, 1, HABITS, "16", options=options)
    assert ended.code == 0, ended.err
    logs = ("history.json", "losses.csv", "train.log", "losses.gz", "tee.log", "table.csv")
    for name in ("final.txt", "own/latest.pt", "settings.txt", *logs):
        assert (tmp_path / name).read_bytes() == (tmp_path / "plain" / name).read_bytes()
    lost = verdict(ended)["lost"]
    assert {"running_loss", "tokens_since_log", "meter", "saved_meter", "sums", "sampler", "window"} <= set(lost)
    assert summary(ended) == (0, "exact")

    requeued = jobs.job(tmp_path, 1, HABITS, "30", options=options, faults=["rank=0,step=22"])
    assert (requeued.code, requeued.started()) == (0, {0: 2}), requeued.err
    (recovery,) = [event for event in requeued.events if event["event"] == "recovery"]
    found = ["the object saved_meter (SavedMeter)", "the random generator sampler", "the tensor confusion"]
    generators = [f"the random generator generators[{index}]" for index in range(4)]
    assert recovery["lost"] == [*lost, *found, *generators]


def test_a_resumed_job_starts_over_from_its_checkpoint(tmp_path, torchruns_weights):
    options = ("--checkpoint-dir", "saved", "--checkpoint-every", "1", "--checkpoint-keep", "1", "--resume", "latest")
    jobs.job(tmp_path, 2, FORGETFUL, "--kind", "nothing", "--steps", "3", options=options)
    ended = drilled(tmp_path, "nothing", ranks=2, options=options)
    assert [event["resume_step"] for event in ended.events if event["event"] == "formed"] == [3, 7, 3], ended.err
    assert (tmp_path / "final.txt").read_text() == torchruns_weights


def test_a_script_that_loads_its_weights_only_at_first_keeps_them_and_is_compiled_once_in_each_process(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(COMPILED)
    ended = jobs.job(tmp_path / "job", 1, script, options=("--drill",))
    assert (ended.code, verdict(ended)["starts_over"]) == (0, False), ended.err
    assert ended.out == "compiled\n" + jobs.reference(tmp_path / "plain", script).out


def test_such_a_script_is_stopped_if_it_loses_a_variable_and_its_first_weights_are_too_large_to_store(tmp_path):
    script = tmp_path / "train.py"
    counting = COMPILED.replace("loss_of = ", "seen = 0\nloss_of = ")
    counting = "import holdfast.runtime.heuristics.drill.launch_start as start\nstart.STORED_BYTES = 0" + counting
    script.write_text(counting.replace("loss_of(batch)", "seen += 8\n    model(batch).sum()"))
    ended = jobs.job(tmp_path, 1, script, options=("--drill", "--checkpoint-dir", "saved"))
    assert (ended.code, list(tmp_path.glob("saved/*"))) == (2, []), ended.err
    assert "other initial weights" in ended.errors[0]


EDIT = "print('# edited', file=open(__file__, 'a'), flush=True)"
OBSTACLES = {
    "rows.db, which it cannot undo": "__import__('sqlite3').connect('rows.db').execute(f'create table t{step}(loss)')",
    "code has changed on disk": EDIT,
}


@pytest.mark.parametrize("reason", in_ci(OBSTACLES, "rows.db, which it cannot undo"))
def test_the_first_process_trains_on_if_a_new_one_would_change_the_job(tmp_path, reason):
    script = tmp_path / "train.py"
    script.write_text(COMPILED.replace("loss_of(batch)", f"{OBSTACLES[reason]}\n    model(batch).sum()"))
    ended = jobs.job(tmp_path / "job", 1, script, options=("--drill",))
    assert (ended.code, ended.started(), verdict(ended)["outcome"]) == (0, {0: 1}, "skipped"), ended.err
    assert reason in verdict(ended)["reason"]
    assert ended.out == jobs.reference(tmp_path / "plain", script).out


@pytest.mark.long
def test_a_job_does_not_start_over_with_code_that_was_edited_during_the_drill(tmp_path):
    script = tmp_path / "train.py"
    edit = "os.environ['HOLDFAST_INCARNATION'] == '1' and os.system(f'echo >> {__file__}')"
    script.write_text(COMPILED.replace('== "0"', '!= ""').replace("loss_of(batch)", f"{edit}\n    model(batch).sum()"))
    ended = jobs.job(tmp_path / "job", 1, script, options=("--drill",))
    assert (ended.code, ended.out) == (2, ""), ended.err
    assert "train.py was edited during the drill" in ended.errors[0]


def test_data_that_a_setup_draws_differently_once_it_has_its_cache_is_named(tmp_path):
    script = tmp_path / "train.py"
    cache = "if not os.path.exists('cache'):\n    torch.save(torch.rand(1), 'cache')\n"
    split = "held_out = torch.randperm(64).tolist()\n"
    script.write_text(COMPILED.replace("optimizer = ", f"{cache}{split}optimizer = ").replace('== "0"', '!= ""'))
    ended = jobs.job(tmp_path, 1, script, options=("--drill",))
    assert (ended.code, summary(ended)[1]) == (0, "NOT exact since step 1"), ended.err
    assert "has drawn other random numbers, and built held_out differently" in ended.err


@pytest.mark.parametrize(
    "case",
    in_ci(
        [case for case in product(LOST_IN_DRILL, MODES) if case not in WITHOUT_EVIDENCE],
        *product(("ema", "stream", "decay"), ["--every=1"]),
    ),
    ids="".join,
)
def test_lost_state_is_named_with_its_remedy(tmp_path, case):
    kind, mode = case
    periodic = ("--checkpoint-every", "2") if kind == "ema" else ()
    ended = drilled(tmp_path, kind, mode, options=("--checkpoint-dir", "saved", "--resume", "latest", *periodic))
    assert ended.code == 2, ended.err
    assert not list(tmp_path.glob("saved/[!.]*")), "the corrected script would resume without the lost state"
    (error,) = ended.errors
    assert f"drill failed: a restart of rank 0 lost {LOST_IN_DRILL[kind]} in main()" in error
    assert "run.memory" in error
    assert not (tmp_path / "final.txt").exists()


@pytest.mark.parametrize(
    ("kind", "said"),
    [
        ("setup_raises", r"OSError at forgetful.py:\d+: the port is in use"),
        pytest.param("setup_exits", r"sys.exit\(\) at forgetful.py:\d+", marks=pytest.mark.long),
        pytest.param("cannot_restart", r"FileExistsError at forgetful.py:\d+: the log", marks=pytest.mark.long),
    ],
)
def test_a_line_that_fails_in_a_new_process_is_named(tmp_path, kind, said):
    ended = drilled(tmp_path, kind, ranks=2)
    assert ended.code == 2, ended.err
    (error,) = ended.errors
    assert re.search(f"drill failed: .*{said}.*HOLDFAST_INCARNATION", error)


@pytest.mark.parametrize(
    "option",
    in_ci(["--snapshot-every=auto", "--snapshot-every=5", "--keep-ranks", "--warm-standbys"], "--snapshot-every=auto"),
)
def test_a_drill_survives_real_failures_and_changes_no_bit(tmp_path, torchruns_weights, option):
    """One kill interrupts the first pass, and one follows the verdict. The script also keeps times and statistics."""
    ended = drilled(tmp_path, "clock", ranks=2, options=(option,), faults=["rank=1,step=6", "rank=0,step=15"])
    assert ended.code == 0, ended.err
    assert (tmp_path / "final.txt").read_text() == torchruns_weights
    assert (verdict(ended)["lost"], verdict(ended)["unrepeatable"]) == (["printed_loss in main()"], [])
    assert len(re.findall(r"drill passed: a recovery took [\d.]+ s", ended.err)) == 1
    assert [event["exact"] for event in ended.events if event["event"] == "recovery"] == [True, True]
    assert [event["outcome"] for event in ended.events if event["event"] == "recovery"][-1] == "restored"
    assert len(re.findall(r"restored: .*, but a restart loses .*printed_loss in main\(\)", ended.err)) == 1


def test_a_kill_just_after_the_verdict_repeats_the_drills_steps_without_a_false_alarm(tmp_path, torchruns_weights):
    ended = drilled(tmp_path, "nothing", ranks=2, faults=["rank=1,step=8,at=commit"])
    assert [event["exact"] for event in ended.events if event["event"] == "recovery"] == [True], ended.err
    assert (tmp_path / "final.txt").read_text() == torchruns_weights


def test_with_a_noisy_backward_pass_the_drill_says_what_it_has_compared(tmp_path):
    ended = drilled(tmp_path, "nothing", "--noisy", ranks=2)
    assert ended.code == 0, ended.err
    assert {"the restored state", "the batches", "the first loss"} <= set(verdict(ended)["equal"])
    assert f"not deterministic, so not compared: {WEIGHTS}" in ended.err
    assert summary(ended) == (0, "exact"), "the job has started over, and nothing was restored since"


def test_a_script_that_protects_nothing_is_told_that_it_had_no_drill(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("print('trained')")
    ended = jobs.job(tmp_path / "job", 1, script, options=("--drill",))
    assert ended.code == 0, ended.err
    assert "the drill did not run" in ended.err


@pytest.mark.parametrize(
    ("arguments", "outcome"),
    [
        pytest.param(["--steps", "4"], "skipped", marks=pytest.mark.long),
        pytest.param(["--steps", "6"], "passed", marks=pytest.mark.long),
        (["--steps", "6", "--commit"], "skipped"),
    ],
)
def test_a_job_that_ends_during_the_drill_saves_its_last_step(tmp_path, arguments, outcome):
    ended = drilled(tmp_path, "nothing", *arguments, ranks=2, options=("--checkpoint-dir", "saved"))
    assert (ended.code, verdict(ended)["outcome"]) == (0, outcome), ended.err
    assert (tmp_path / "saved" / f"step-0000000{arguments[1]}" / "COMMIT").exists()


def test_a_trainer_is_drilled_with_unchanged_losses_and_a_variable_that_it_loses_is_named(tmp_path):
    script = tmp_path / "train.py"
    script.write_text(TRAINER)
    ended = jobs.job(tmp_path / "right", 2, script, options=("--drill", "--snapshot-every", "auto"))
    assert (ended.code, ended.started()) == (0, {0: 3, 1: 3}), ended.err
    assert WEIGHTS in verdict(ended)["equal"]
    assert (verdict(ended)["lost"], summary(ended)) == (["smoothed"], (0, "exact"))
    assert ended.out == jobs.reference(tmp_path / "plain", script).out != ""
    ended = jobs.job(tmp_path / "forgets", 2, script, "forgets", options=("--drill",))
    assert ended.code == 2, ended.err
    assert re.search(r"lost smoothed \(.*memory.losses.*trainer.memory", ended.errors[0])
