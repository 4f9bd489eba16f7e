"""`holdfast check` on real jobs: it flags every kind of unprotected state and raises no false alarms."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from holdfast.launcher import cli
from holdfast.launcher.trial.faults.scripted import plan_kills

from support import warm
from support.protected import wait_for
from support.scripts import planted
from support.scripts.forgetful import LOST, RESTORED
from support.variants import long_except

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = ROOT / "tests" / "support" / "scripts"
FORGETFUL, EXAMPLES = str(SCRIPTS / "forgetful.py"), ROOT / "examples"
SHORT = ("--steps", "10", "--kills", "2")


@dataclass
class Checked:
    code: int
    out: str
    err: str
    folder: Path

    @property
    def result(self):
        assert self.out, self.err
        return json.loads(self.out)

    @property
    def causes(self):
        return [cause["name"] for cause in self.result["causes"]]

    def events(self, name):
        lines = (self.folder / "kept" / "killed" / "events.jsonl").read_text().splitlines()
        return [event for event in map(json.loads, lines) if event["event"] == name]


@pytest.fixture
def check(tmp_path, monkeypatch, capsys):
    """Run the command in this process, and its jobs as forks of a warm process."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr("holdfast.launcher.trial.runner.Popen", warm.Popen)

    def run(*words):
        code = cli.main(["check", "--keep", "kept", *map(str, words)])
        return Checked(code, *capsys.readouterr(), tmp_path)

    return run


@pytest.mark.parametrize("kind", long_except(LOST, "stream"))
def test_unprotected_state_is_flagged_and_named(check, kind):
    checked = check("--json", *SHORT, "--", FORGETFUL, "--kind", kind)
    result = checked.result
    assert (checked.code, result["deterministic"], result["reproduced"]) == (1, True, False)
    assert checked.causes[0] == LOST[kind]
    assert result["difference"] is not None
    outcomes = [event["outcome"] for event in checked.events("recovery")]
    assert outcomes
    assert set(outcomes) <= {"verified", "restored", "differs"}
    assert not re.search(r"(?<!NOT )(?<!not )\bexact\b", (checked.folder / "kept/killed/log.txt").read_text())


@pytest.mark.parametrize(("kind", "ranks"), [("nothing", 1), pytest.param("clock", 2, marks=pytest.mark.long)])
def test_a_noisy_script_that_is_restored_correctly_passes_and_is_told_what_was_compared(check, kind, ranks):
    checked = check(
        "--steps", 10, "--kills", ranks, "--", "--nproc-per-node", ranks, FORGETFUL, "--kind", kind, "--noisy"
    )
    assert checked.code == 0, checked.out + checked.err
    assert "deterministic: NO" in checked.out
    assert re.search("Equal after each restart: the restored state, .*the first loss\n", checked.out)
    assert "not compared: the weights" in checked.out


@pytest.mark.long
@pytest.mark.parametrize("kind", LOST)
def test_lost_state_of_a_noisy_script_is_named(check, kind):
    checked = check("--json", *SHORT, "--", FORGETFUL, "--kind", kind, "--noisy")
    if kind == "optimizer":  # It only scales the update, as the noise does.
        assert f"noise may hide: {LOST[kind]}" in checked.result["notes"][-1]
    else:
        assert (checked.code, checked.result["reproduced"], checked.causes[:1]) == (1, False, [LOST[kind]])


@pytest.mark.long
@pytest.mark.parametrize("kind", ["protected_schedulers", "rebuilt_rates", *RESTORED])
def test_state_that_a_restart_keeps_passes(check, kind):
    checked = check(*SHORT, "--", FORGETFUL, "--kind", kind)
    assert checked.code == 0, checked.out


@pytest.mark.long
@pytest.mark.parametrize("mistake", ["none", *planted.MISTAKES])
def test_exactly_the_jobs_with_a_planted_mistake_fail(check, mistake):
    checked = check(*SHORT, "--", planted.__file__, mistake, 0)
    assert checked.code == (0 if mistake == "none" else 1), checked.out + checked.err


TRAINER = """
import holdfast, torch
from torch import nn

data = torch.utils.data.TensorDataset(torch.linspace(0, 1, 256).view(64, 4), torch.ones(64, 1))
trainer = holdfast.Trainer(
    layers=[lambda: nn.Linear(4, 4), lambda: nn.Linear(4, 1)], loss=nn.functional.mse_loss, data=data,
    optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.01), microbatch_size=2, microbatches=2,
)
trainer.memory["best"], smoothed = 9.0, 9.0
for step in trainer.steps(until=1_000_000):
    smoothed += 0.1 * (step.run().loss - smoothed)
    trainer.memory["best"] = min(trainer.memory["best"], smoothed)
open("final.txt", "w")
"""


@pytest.mark.long
def test_a_variable_that_a_trainers_memory_depends_on_is_named(check, tmp_path):
    (tmp_path / "train.py").write_text(TRAINER)
    checked = check("--json", *SHORT, "--", "--nproc-per-node", 2, "train.py")
    assert (checked.code, checked.result["difference"]["names"], checked.causes) == (1, ["memory.best"], ["smoothed"])
    assert not (tmp_path / "final.txt").exists()


@pytest.mark.long
def test_a_loop_that_only_commits_has_its_variable_restored_and_its_lost_iterator_named(check, tmp_path):
    assert check(*SHORT, "--", FORGETFUL, "--kind", "counter", "--commit").code == 0
    shutil.rmtree(tmp_path / "kept")
    checked = check(*SHORT, "--", FORGETFUL, "--kind", "stream", "--commit")
    assert checked.code == 1
    assert "deterministic: yes" in checked.out
    assert "recovery reproduces it: NO" in checked.out
    assert "\n    stream in main()" in checked.out


def test_times_and_logging_raise_no_alarm_and_the_real_run_is_left_alone(check, tmp_path):
    real = ("--experiment", "real", "--checkpoint-dir", "ck", "--resume", "latest", "--events", "real.jsonl")
    script = (FORGETFUL, "--kind", "clock", "--checkpoint-dir", "scripts")
    checked = check("--json", *SHORT, "--", "--nproc-per-node", 2, "--max-restarts", 0, *real, *script)
    result = checked.result
    assert (checked.code, result["passed"], result["steps"], result["causes"]) == (0, True, 10, [])
    assert [kill["rank"] for kill in result["kills"]] == [event["rank"] for event in checked.events("rank_lost")]
    assert {kill["rank"] for kill in result["kills"]} == {0, 1}
    for name in ("memory.log[*].seconds", "memory.restarts"):
        assert name in "\n".join(result["notes"])
    assert {path.name for path in tmp_path.iterdir()} <= {"kept", f"holdfast-{os.getuid()}"}


EPOCHS = """
import holdfast, torch
from torch import nn

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1))
optimizer = torch.optim.AdamW(model.parameters())
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
data = torch.utils.data.TensorDataset(torch.randn(40, 4), torch.randn(40, 1))
loader = torch.utils.data.DataLoader(data, batch_size=4, shuffle=True, num_workers=1, multiprocessing_context="fork")
run = holdfast.protect(model, optimizer, scheduler)
for epoch in run.epochs(1000):
    for step, (x, y) in run.batches(loader):
        nn.functional.mse_loss(model(x), y).backward()
        if run.batch % 2:
            optimizer.step()
            optimizer.zero_grad()
    scheduler.step()
"""


@pytest.mark.long
def test_epochs_with_accumulation_and_a_loader_process_pass_when_cut_short_between_two_updates(check, tmp_path):
    (tmp_path / "train.py").write_text(EPOCHS)
    checked = check("--json", "--steps", 23, "--", "train.py")
    assert (checked.code, checked.result["steps"]) == (0, 23), checked.out
    assert not re.search(
        "is not complete on every rank|has no complete snapshot", (tmp_path / "kept/killed/log.txt").read_text()
    )


def test_a_script_that_refuses_its_own_save_is_killed_after_it_and_fails_without_leaving_it(check, tmp_path):
    refusal = "import os\nif os.path.exists('model.pt'): raise FileExistsError"
    (tmp_path / "train.py").write_text(refusal + EPOCHS + "    torch.save(model.state_dict(), 'model.pt')")
    checked = check("--json", "--steps", 14, "--kills", 1, "--", "train.py")
    assert (checked.code, checked.result["killed_after"]) == (1, {"save": 12, "epoch": 12}), checked.out
    assert "FileExistsError" in checked.result["failure"]
    assert checked.events("rank_lost")[0]["reason"] == "SIGKILL"
    assert not (tmp_path / "model.pt").exists()


def test_an_unseeded_script_is_not_deterministic(check):
    checked = check(*SHORT, "--", FORGETFUL, "--kind", "unseeded")
    assert checked.code == 1
    assert "deterministic: NO\n  Two uninterrupted runs differ from step 1 on rank 0: 0.weight" in checked.out
    assert "torch's" in checked.out
    assert "not checked" in checked.out


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "error"),
    [("cannot_restart", "FileExistsError"), ("setup_raises", "the port is in use"), ("setup_exits", "exit")],
)
def test_a_script_that_cannot_start_twice_fails_the_check_with_its_error(check, kind, error):
    checked = check("--json", *SHORT, "--", FORGETFUL, "--kind", kind)
    assert (checked.code, checked.result["reproduced"]) == (1, False)
    assert error in checked.result["failure"]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("--kind", "raises"), ("ValueError: a batch is malformed", "the job fails without any kill")),
        pytest.param(("--kind", "nothing", "--steps", 3), ("ends after 3 steps",), marks=pytest.mark.long),
        pytest.param(
            ("--kind", "nothing", "--every", 50),
            ("a snapshot every 50 steps: pass --steps 55",),
            marks=pytest.mark.long,
        ),
    ],
)
def test_a_script_that_allows_no_verdict_is_an_error(check, arguments, expected):
    checked = check(*SHORT, "--", FORGETFUL, *arguments)
    assert (checked.code, checked.out) == (2, "")
    assert all(text in checked.err for text in expected), checked.err


@pytest.mark.parametrize(("text", "deadline"), [("pass", "10m"), ("import signal; signal.pause()", "2s")])
def test_a_script_that_protects_nothing_is_an_error_even_if_it_never_ends(check, tmp_path, text, deadline):
    (tmp_path / "plain.py").write_text(text)
    checked = check("--start-deadline", deadline, "--", "plain.py")
    assert checked.code == 2
    assert "the script protected nothing" in checked.err


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ((), "no script given"),
        (("--", "--nnodes", 2, FORGETFUL), "one host"),
        (("--", "--nnodes=1:4", FORGETFUL), "one host"),
        (("--", "--faults", "rank=0,step=2", FORGETFUL), "remove --faults"),
        (("--", "--nproc-per-node", 0, FORGETFUL), "--nproc-per-node"),
        (("--", "--no-such-option", FORGETFUL), "unknown option"),
        (("--", "missing.py"), "missing.py"),
        (("--steps", 2, "--", FORGETFUL), "--steps"),
        (("--kills", 65, "--", FORGETFUL), "--kills"),
        (("--keep", SCRIPTS, "--", FORGETFUL), "not empty"),
    ],
)
def test_bad_arguments_are_one_line_and_start_nothing(check, tmp_path, words, expected):
    checked = check(*words)
    assert (checked.code, checked.out, len(checked.err.splitlines())) == (2, "", 1)
    assert expected in checked.err
    assert not (tmp_path / "kept").exists()


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_ends_the_job_and_removes_its_files(tmp_path, number):
    command = [sys.executable, "-m", "holdfast.launcher.cli", "check", "--steps", "1000000"]
    environment = {**os.environ, "TMPDIR": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}
    with subprocess.Popen([*command, FORGETFUL, "--kind", "nothing"], cwd=tmp_path, env=environment) as process:
        try:
            wait_for(lambda: any(path.stat().st_size for path in tmp_path.glob("*/*/trace/*")), "no step", 240)
            job = psutil.Process(process.pid).children(recursive=True)
        finally:
            process.send_signal(number)
    assert process.returncode == 130
    assert [one for one in psutil.wait_procs(job, 60)[1] if one.status() != psutil.STATUS_ZOMBIE] == []
    assert not list(tmp_path.glob("holdfast-check-*"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "arguments"),
    [
        ("ddp.py", ()),
        ("fsdp.py", ()),
        ("protect_accelerate.py", ()),
        ("protect_lightning.py", ()),
        ("protect_transformers.py", ()),
        ("byte_decoder.py", ("--preset", "tiny", "--validate-every", 5)),
    ],
)
def test_an_example_that_recovers_exactly_passes(check, script, arguments):
    checked = check("--json", "--", "--nproc-per-node", 2, EXAMPLES / script, *arguments)
    steps = 21 if script in ("protect_lightning.py", "protect_transformers.py") else 24  # three epochs end sooner
    assert (checked.code, checked.result["steps"]) == (0, steps), checked.out
    planned = {kill.step for kill in plan_kills(steps, 4, 2)} | set(checked.result["killed_after"].values()) - {None}
    assert {kill["step"] for kill in checked.result["kills"]} == planned
    recoveries = checked.events("recovery")
    assert [event.get("lost") for event in recoveries] == [None] * len(recoveries)
    assert recoveries[-1]["outcome"] in ("exact", "verified")
