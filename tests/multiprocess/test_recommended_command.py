"""The README's command, word for word and in fresh processes, gives torchrun's result through a kill and requeues."""

import importlib.util
import subprocess
import sys
import time

import pytest
import torch

from holdfast.ckpt.saver.experiment import stored_in
from holdfast.launcher.records.experiment import joined
from holdfast.launcher.records.files import RunRecords, open_run
from holdfast.launcher.records.summary import summarize
from holdfast.proto import exit_codes

from support import manual, stacks, warm
from support.commands import DEADLINE_S, environment, run
from support.waiting import wait_for

SCRIPT = """
import os, signal, time
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


class Failures(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        order = Path(f"fail-{state.global_step}")
        if args.process_index == 1 and order.exists():
            is_kill = order.read_text() == "kill"
            order.unlink()
            if is_kill:
                os.kill(os.getpid(), signal.SIGKILL)
            os.kill(os.getppid(), signal.SIGTERM)
        if (late := state.global_step - int(os.environ.get("STOP", 24))) > 0:
            time.sleep(late)  # The job must not finish before the signal takes effect.


print("SETUP RUNS", flush=True)
torch.manual_seed(0)
model = GPT2LMHeadModel(GPT2Config(n_embd=16, n_layer=2, n_head=2, vocab_size=100))
data = [{"input_ids": row, "labels": row} for row in torch.randint(100, (144, 8))]
arguments = TrainingArguments("output", max_steps=24, save_steps=5, save_total_limit=3, use_cpu=True, disable_tqdm=True)
trainer = Trainer(model=model, args=arguments, train_dataset=data, callbacks=[Failures()])
trainer.train()
trainer.save_model()
"""


def outputs(folder):
    files = (folder / "output").rglob("*")
    return {path.relative_to(folder): path.suffix == ".safetensors" and path.read_bytes() for path in files}


def run_warm(folder, command, code=0, **variables):
    command = [sys.executable, "-m", "holdfast.launcher.cli", *command[1:]]
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    with warm.Popen(command, cwd=folder, env=stacks.environment(stacks.TRANSFORMERS) | variables, **streams) as job:
        try:
            output, _ = job.communicate(timeout=DEADLINE_S)
        finally:
            job.kill()
    assert job.returncode == code, output
    return output


def assert_one_report_has_three_launches(experiment, steps):
    summary = summarize(joined(open_run(str(experiment)), time.time()), time.time())
    ends = [(launch.outcome, launch.reason, launch.recoveries) for launch in summary.launches]
    assert ends == [("stopped", "stopped by SIGTERM", 1), ("stopped", "stopped by SIGTERM", 0), ("finished", "", 0)]
    first, second, third = summary.launches
    assert first.first_step == 1 < second.first_step < third.first_step <= third.last_step == steps
    assert (summary.exact, summary.recoveries, summary.step) == (True, 1, steps)
    assert list(experiment.parent.parent.rglob("report.html")) == [experiment / "report.html"]
    assert all(f"<td>{launch.events}\n" in (experiment / "report.html").read_text() for launch in summary.launches)


@pytest.mark.smoke
@pytest.mark.slow("a launch imports transformers")
def test_the_readmes_command_leaves_torchruns_weights_and_files_after_a_kill_and_two_requeues(tmp_path, monkeypatch):
    monkeypatch.delenv("HOLDFAST_REPORT")
    command = manual.recommended_command()
    plain = tmp_path / "plain"
    protected = tmp_path / "protected"
    for folder in (plain, protected):
        folder.mkdir()
        (folder / command[-1]).write_text(SCRIPT)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", *command[-3:]]
    with warm.Popen(torchrun, cwd=plain, env=stacks.environment(stacks.TRANSFORMERS)) as original:
        assert original.wait() == 0
    (protected / "fail-7").write_text("kill")
    (protected / "fail-10").write_text("stop")

    first = run(protected, command, code=exit_codes.AGAIN, STOP="10")
    (protected / "fail-17").write_text("stop")
    second = run_warm(protected, command, code=exit_codes.AGAIN, STOP="17")
    third = run_warm(protected, command)

    assert any(outputs(plain).values())
    assert outputs(protected) == outputs(plain), first + second + third
    assert (first.count("SETUP RUNS"), second.count("SETUP RUNS")) == (4, 2), "two ranks, and again after the kill"
    assert_one_report_has_three_launches(protected / "runs" / "baseline", steps=24)
    history = stored_in(protected / "runs" / "baseline").history.continued("next")
    assert (history.earlier.failures, history.earlier.losses) == (1, 0)


SLOW_STEPS = """\
import os, time
from torch.optim.optimizer import register_optimizer_step_post_hook

register_optimizer_step_post_hook(lambda *_: time.sleep(float(os.environ.get("PAUSE_S", 0))))
"""
SFT_INPUTS = "from programs import inputs; inputs.language_model(); inputs.sums('prompt', 'completion')"
SFT = """sft --model_name_or_path ../model --dataset_name ../data --output_dir output --max_steps 300
    --per_device_train_batch_size 2 --use_cpu --bf16 false --report_to none --save_strategy no --nproc_per_node 2"""


def through_a_kill_and_two_requeues(folder, program, steps):
    """Nothing but the fault is added to the README's options. SIGTERM comes from outside, as from a scheduler."""
    folder.mkdir(exist_ok=True)
    command = manual.recommended_command()[:-3]
    experiment = folder / command[-1]
    records = [experiment / "holdfast-logs" / "events.jsonl"]
    for options in (["--faults", "rank=1,step=3"], []):
        step = newest_step(records) + 5
        log = folder / f"until-{step}.log"
        streams = {"cwd": folder, "env": environment(folder, PAUSE_S="0.7"), "stderr": subprocess.STDOUT}
        with log.open("w") as file, subprocess.Popen([*command, *options, *program], stdout=file, **streams) as job:
            try:
                wait_for(
                    lambda at=step: newest_step(records) >= at, DEADLINE_S, log.read_text, process=job, pause_s=0.2
                )
            finally:
                job.terminate()
        assert job.returncode == exit_codes.AGAIN, log.read_text()
        assert "--experiment:" not in log.read_text(), "nothing is reported as unprotected"
    run(folder, [*command, *program])
    assert_one_report_has_three_launches(experiment, steps)


def newest_step(events):
    return max(RunRecords(events).refresh().steps.recent["step"], default=0)


@pytest.mark.long
@pytest.mark.slow("four launches in fresh processes")
@pytest.mark.parametrize(("name", "steps"), [("finetune.py", 20), ("train.py", 30), ("pipeline.py", 30)])
def test_so_does_each_script_of_the_quickstart(name, steps, tmp_path, monkeypatch):
    monkeypatch.delenv("HOLDFAST_REPORT")
    (tmp_path / name).write_text(f"{SLOW_STEPS}{manual.scripts(manual.QUICKSTART)[name]}{manual.SAVING[name]}\n")
    (tmp_path / "plain.py").write_text(f"import os\n{manual.unprotected(name)}{manual.SAVING[name]}\n")
    launcher = ["holdfast", "run"] if name == "pipeline.py" else ["python", "-m", "torch.distributed.run"]
    run(tmp_path / "plain", [*launcher, "--standalone", "--nproc-per-node", "2", "../plain.py"])
    through_a_kill_and_two_requeues(tmp_path / "protected", ["--nproc-per-node", "2", f"../{name}"], steps)
    found, expected = (torch.load(tmp_path / side / "weights.pt") for side in ("protected", "plain"))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.slow("four launches in fresh processes")
@pytest.mark.skipif(not importlib.util.find_spec("trl"), reason="trl is not installed")
def test_so_does_trls_command(tmp_path, monkeypatch):
    monkeypatch.delenv("HOLDFAST_REPORT")
    run(tmp_path, ["python", "-c", SFT_INPUTS], PYTHONPATH=str(manual.ROOT / "tests"))
    run(tmp_path / "plain", ["trl", *SFT.split()])
    through_a_kill_and_two_requeues(tmp_path / "protected", ["trl", *SFT.split()], steps=300)
    assert any(outputs(tmp_path / "plain").values())
    assert outputs(tmp_path / "protected") == outputs(tmp_path / "plain")
