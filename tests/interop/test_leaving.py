"""A job's converted checkpoint is continued by its framework without Holdfast, with the losses of the unbroken run."""

import argparse
import json
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from holdfast.ckpt.cli import main
from holdfast.ckpt.formats.frameworks import from_job

from support import stacks, warm
from support.jobs import DEADLINE_S, execute

pytestmark = pytest.mark.slow("jobs that import the frameworks")
SCRIPT = Path(__file__).parent / "fixtures" / "continued.py"
PARTS = runpy.run_path(str(SCRIPT))
RANKS = [2, pytest.param(1, marks=pytest.mark.long)]
SAVING = ("--checkpoint-dir", "run", "--checkpoint-every", "5", "--checkpoint-keep", "9", "--no-keep-global-batch")


def train(folder, launcher, ranks, framework, *checkpoint):
    """The script's losses under a launcher."""
    out = folder / f"losses-{len(list(folder.glob('losses-*.json')))}.json"
    command = [sys.executable, "-m", *launcher, "--nproc-per-node", str(ranks), SCRIPT, framework, out, *checkpoint]
    modules = {"lightning": stacks.LIGHTNING, "deepspeed": stacks.DEEPSPEED}.get(framework, stacks.TRANSFORMERS)
    with open(log := out.with_suffix(".log"), "w") as file:
        streams = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
        process = warm.Popen(list(map(str, command)), cwd=folder, env=stacks.environment(modules), **streams)
    try:
        assert process.wait(DEADLINE_S) == 0, log.read_text()
    finally:
        process.terminate()
    return json.loads(out.read_text())


def job(folder, ranks, framework, *options):
    return train(folder, ["holdfast.launcher.cli", "run", *SAVING, *options], ranks, framework)


def continued(folder, ranks, framework, checkpoint):
    return train(folder, ["torch.distributed.run", "--standalone"], ranks, framework, checkpoint)


def convert(folder, step, name, target, *options, code=0):
    source = folder / "run" / f"step-{step:08d}"
    verb = "reshard" if target.startswith("deepspeed") else "convert"
    assert main([verb, str(source), str(folder / name), "--to", target, "--allow-lossy", *map(str, options)]) == code
    return folder / name


def after(losses, step):
    return {number: loss for number, loss in losses.items() if int(number) > step}


@pytest.mark.parametrize("ranks", RANKS)
def test_transformers_continues_with_dropout_from_within_an_epoch_and_from_its_end(ranks, tmp_path, capsys):
    unbroken = job(tmp_path, ranks, "transformers", "--protect")
    assert len(unbroken) == 20
    for step in (5, 10):
        folder = convert(tmp_path, step, f"checkpoint-{step}", "trainer")
        assert "RNG" not in capsys.readouterr().out
        assert continued(tmp_path, ranks, "transformers", folder) == after(unbroken, step)
    assert len(list(tmp_path.glob("losses-*.d/checkpoint-18"))) == 3, "each run saves at the script's own interval"


@pytest.mark.long
def test_transformers_continues_an_adapter_from_a_job_that_has_recovered(tmp_path, monkeypatch):
    monkeypatch.setenv("ADAPTER", "1")
    unbroken = train(tmp_path, ["torch.distributed.run", "--standalone"], 2, "transformers")
    job(tmp_path, 2, "transformers", "--protect", "--faults", "rank=1,step=8,at=commit")
    assert continued(tmp_path, 2, "transformers", convert(tmp_path, 10, "10", "trainer")) == after(unbroken, 10)


@pytest.mark.parametrize("ranks", RANKS)
def test_lightning_loads_the_module_and_continues_from_the_end_of_an_epoch(ranks, tmp_path, capsys):
    unbroken = job(tmp_path, ranks, "lightning", "--protect")
    file = convert(tmp_path, 10, "epoch.ckpt", "lightning")
    assert "within an epoch" not in "".join(capsys.readouterr())
    assert continued(tmp_path, ranks, "lightning", file) == after(unbroken, 10) != {}

    with torch.serialization.safe_globals([argparse.Namespace]):
        module = PARTS["lightning_module"]().load_from_checkpoint(file)
        saved = torch.load(file)
    assert dict(module.hparams) == {"width": 4, "betas": (0.8, 0.9), "paths": argparse.Namespace(sizes={1: 2})}
    assert (saved["epoch"], saved["global_step"], module.seen) == (1, 10, 10)
    assert [state["best_model_score"].item() > 0 for state in saved["callbacks"].values()] == [True]

    file = convert(tmp_path, 5, "within.ckpt", "lightning")
    assert "within an epoch" in "".join(capsys.readouterr())
    assert continued(tmp_path, ranks, "lightning", file).keys() == after(unbroken, 5).keys()


@pytest.mark.long
def test_a_jobs_average_is_where_lightning_saves_it(tmp_path):
    command = [sys.executable, "-m", "holdfast.launcher.cli", "run", "--standbys", "0", *SAVING]
    ended = execute(tmp_path, [*command, str(SCRIPT.with_name("lightning_average.py"))])
    assert ended.code == 0, ended.err
    own = torch.load(tmp_path / "own" / "step=10.ckpt")
    found = torch.load(convert(tmp_path, 10, "ours.ckpt", "lightning"))
    for key in ("state_dict", "current_model_state", "averaging_state"):
        torch.testing.assert_close(found[key], own[key], rtol=0, atol=0)
    found = torch.load(convert(tmp_path, 10, "ours.pt", "torch"))
    torch.testing.assert_close(found["averaged_model_state"], own["state_dict"], rtol=0, atol=0)
    convert(tmp_path, 10, "folder", "accelerate", code=7)
    assert main(["export", str(tmp_path / "run"), str(tmp_path / "folder")]) == 7


@pytest.fixture(scope="module")
def pipeline(tmp_path_factory):
    """The folder and the losses of a Trainer with two stages."""
    folder = tmp_path_factory.mktemp("pipeline")
    return folder, job(folder, 2, "pipeline")


@pytest.mark.usefixtures("deepspeed")
def test_deepspeed_continues_a_trainer_at_every_zero_stage(pipeline):
    folder, unbroken = pipeline
    for stage in (1, 2, 3):
        convert(folder, 10, f"zero{stage}", f"deepspeed:zero{stage},dp=2")
    expected = {f"{stage} {step}": loss for stage in (1, 2, 3) for step, loss in after(unbroken, 10).items()}
    assert continued(folder, 2, "deepspeed", folder / "zero") == pytest.approx(expected, abs=1e-5)


def load_torch(path, model, optimizer, scheduler):
    saved = torch.load(path)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    scheduler.load_state_dict(saved["scheduler"])


def load_accelerate(path, *objects):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    accelerator.prepare(*objects)
    accelerator.load_state(str(path))


def load_dcp(path, model, optimizer, scheduler):
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

    weights, moments = get_state_dict(model, optimizer)
    state = {"model": weights, "optim": moments, "lr_scheduler": scheduler.state_dict()}
    dcp.load(state, checkpoint_id=path, no_dist=True)
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optim"])
    scheduler.load_state_dict(state["lr_scheduler"])


def plain_loop(load, path):
    model = PARTS["opt"](0.0)
    optimizer = PARTS["optimizer_of"](model.parameters())
    scheduler = PARTS["scheduler_of"](optimizer)
    load(path, model, optimizer, scheduler)
    losses = {}
    for step, batch in enumerate(PARTS["rows"](80).split(4)[10:], start=11):
        loss = model(input_ids=batch, labels=batch).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        losses[str(step)] = loss.item()
    return losses


@pytest.mark.parametrize(
    ("target", "load"), [("torch", load_torch), ("accelerate", load_accelerate), ("dcp", load_dcp)]
)
def test_a_plain_loop_continues_a_trainer_with_its_groups_and_milestones(pipeline, target, load):
    folder, unbroken = pipeline
    assert plain_loop(load, convert(folder, 10, target, target)) == pytest.approx(after(unbroken, 10), abs=1e-5)


def test_the_milestones_of_a_dcp_checkpoint_are_numbers_again_in_a_torch_file(pipeline, tmp_path):
    folder, _ = pipeline
    assert main(["convert", str(convert(folder, 5, "dcp-5", "dcp")), str(tmp_path / "saved.pt"), "--to", "torch"]) == 0
    assert torch.load(tmp_path / "saved.pt")["lr_scheduler"]["milestones"] == {13: 1}


def test_a_checkpoint_without_the_parameter_order_needs_it_for_deepspeed(pipeline, tmp_path, monkeypatch, capsys):
    def of_earlier_release(reader, read=from_job.ranks_of):
        return [{key: value for key, value in meta.items() if key != "parameter_order"} for meta in read(reader)]

    folder, unbroken = pipeline
    shutil.copytree(folder / "run", tmp_path / "run")
    monkeypatch.setattr(from_job, "ranks_of", of_earlier_release)
    assert not convert(tmp_path, 10, "zero", "deepspeed:zero2", code=2).exists()
    assert "--param-names" in capsys.readouterr().err
    (names := tmp_path / "names.txt").write_text("\n".join(dict(PARTS["opt"](0.0).named_parameters())))
    file = convert(tmp_path, 10, "saved.pt", "torch", "--param-names", names)
    assert plain_loop(load_torch, file) == pytest.approx(after(unbroken, 10), abs=1e-5)
