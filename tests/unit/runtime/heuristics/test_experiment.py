"""A launch is refused only if it has no step left, and differs from the training whose state it has got."""

import json
import os
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from holdfast.proto import env
from holdfast.proto.errors import ConfigError, JobFailed
from holdfast.runtime.base.repeat import code, launch, patches
from holdfast.runtime.heuristics.experiment import check, objects, program
from holdfast.runtime.heuristics.trackers.runs import Trackers
from holdfast.runtime.protect.frameworks.lightning.integration import _Integration, numbers_in


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Runs a launch. It resumes from the `saved` origin, if it gets one."""
    monkeypatch.chdir(tmp_path)
    frames = program._own_frames
    monkeypatch.setattr(program, "_own_frames", lambda: (one for one in frames() if one.f_code.co_name == "train"))

    def refuse(error):
        raise error

    def fail(reason):
        raise JobFailed(reason)

    def run(saved=None, command="", *, lr=0.1, ranks=1, batch=1, config="", trains=False, named="", recovers=False):
        Path("a.toml").write_text(config)
        os.utime("a.toml", (1, 1))
        warnings = []
        monkeypatch.setenv(env.RESUME_NAMED, named)
        monkeypatch.setattr(check, "terminal", SimpleNamespace(warning=warnings.append))
        monkeypatch.setattr(sys, "argv", ["train.py", *command.split()])
        monkeypatch.setattr(launch, "_process", launch._Process(id="second" if saved and not recovers else "first"))
        optimizer = torch.optim.SGD(torch.nn.Linear(2, 1).parameters(), lr=lr, momentum=0.9)
        identity = SimpleNamespace(rank=0, world_size=ranks, incarnation=int(recovers), checkpoints="run")
        session = SimpleNamespace(identity=identity, trainer=1, refuse=refuse, fail=fail, at_success=lambda call: None)
        session.changed_settings = lambda step, changes: None
        experiment = check.ExperimentCheck(session, lambda: objects.of_own_loop([optimizer]))
        if saved:
            launch.restored(saved)
        refusal = ""
        try:
            experiment.restored(20 if saved else 0)
            experiment.reads(DataLoader(range(8), batch))
            if trains or not saved:
                experiment.trains()
            experiment.has_no_step()
        except ConfigError as error:
            refusal = str(error)
        return SimpleNamespace(origin=launch.origin(), refusal=refusal, warnings=warnings)

    return run


def commands(first, second):
    return {"command": first}, {"command": second}


OTHERS = {
    "the optimizer's lr (0.1 to 0.2)": ({}, {"lr": 0.2}),
    "the batch size (1 to 2)": ({}, {"batch": 2}),
    "--alpha": commands("--alpha 0.5", "--alpha=0.7"),
    "--augment": commands("", "--augment"),
    "--depth": commands("--depth 3", ""),
    "--output_dir": commands("--output_dir a", "--output_dir b"),
    "--widths": commands("--widths 1 2 --x", "--widths 1 3 --x"),
    "--data": commands("--data pg://me:word@db/a", "--data pg://me:word@db/b"),
    "--mix": commands("--mix code=3 docs=1", "--mix code=3 docs=2"),
    "the positional arguments": commands("0.5 a", "0.5 b"),
    "loss.kind": commands("--multirun 1 loss.kind=l1", "--multirun 1 loss.kind=mse"),
    "the file in --config": tuple({"command": "--config a.toml", "config": text} for text in ("a = 1", "a = 2")),
}


@pytest.mark.parametrize("difference", OTHERS)
def test_another_training_gets_a_finished_state_only_by_its_path(start, difference):
    first, second = OTHERS[difference]
    saved = start(**first).origin
    for _ in range(2):
        assert f"differs from this one in {difference}. " in start(saved, **second).refusal
    assert not start(saved, **second, named="1").refusal
    assert not start(saved, **first).refusal


@pytest.mark.parametrize("difference", OTHERS)
def test_a_job_with_steps_left_resumes_whatever_has_changed(start, difference):
    first, second = OTHERS[difference]
    resumed = start(start(**first).origin, **second, trains=True)
    assert resumed.warnings == ([f"changed since the checkpoint: {difference}"] if "command" in first else [])
    assert not resumed.refusal


def test_a_recovery_stops_the_job_if_its_configuration_file_has_changed(start):
    saved = start(command="--config a.toml", config="a = 1").origin
    assert not start(saved, "--config a.toml", config="a = 1", recovers=True).refusal
    with pytest.raises(JobFailed, match="the file in --config has changed during the job"):
        start(saved, "--config a.toml", config="a = 2", recovers=True)


def test_a_checkpoint_has_nothing_that_depends_on_a_password(start):
    def fingerprint(password, token="<cat>"):
        command = f"--db-password {password} mail.passwd={password} --data pg://me:{password}@db/a --config a.toml"
        start(command=command, config=f'password = "{password} 1"\nplaceholder_token = "{token}"')
        return launch.training()

    assert fingerprint("hunter2") == fingerprint("letmein") != fingerprint("hunter2", "<dog>")


def test_the_spelling_of_options_and_a_rate_that_follows_the_ranks_are_no_difference(start):
    resumed = start(start(command="--a 1 --b 2").origin, "--b=2 --a 1", ranks=4, lr=0.4)
    assert (resumed.refusal, resumed.warnings) == ("", [])


@pytest.mark.parametrize("origin", [{"generation": 1}, {"launch": '{"id": "old"}'}])
def test_a_checkpoint_without_a_fingerprint_is_accepted(start, origin):
    start()
    resumed = start(origin, "--alpha 0.5")
    assert (resumed.refusal, resumed.warnings) == ("", [])


def test_a_record_with_the_command_as_text_differs_only_in_what_has_changed(start):
    words = ["--hf-token", "***", "--note", "x" * 200, "--alpha=0.5"]
    training = {"ranks": 1, "part": "0", "arguments": words, "optimizer": {}, "options": {}, "files": {"a": ["", "#1"]}}
    origin = {"launch": json.dumps({"id": "old", "training": training})}
    command = f"--hf-token MADEUP --note {'x' * 300} --alpha"
    assert start(origin, f"{command} 0.5").warnings == []
    assert start(origin, f"{command} 0.7").warnings == ["changed since the checkpoint: --alpha"]


FOLDS = {
    "fold (0 to 1)": (0, 1),
    "fold (1 to 2)": np.arange(1, 3),
    "fold": (Path("data/a"), Path("data/b")),
    "fold['lr'] (0.1 to 0.2)": ({"lr": 0.1}, {"lr": 0.2}),
}


@pytest.mark.parametrize("difference", FOLDS)
@pytest.mark.parametrize("trains", [False, True])
@pytest.mark.parametrize("recovers", [False, True])
def test_a_fold_does_not_get_the_finished_state_of_a_skipped_one(start, recovers, trains, difference):
    def train(folds, saved=None, **options):
        for fold in folds:  # noqa: B007
            return start(saved, **options)
        return None

    first, second = FOLDS[difference]
    saved = train([first]).origin
    assert not train([first], saved, recovers=recovers, trains=trains).refusal
    refusal = train([second], saved, recovers=recovers, trains=trains).refusal
    assert f"differs in {difference}. Trainings are matched by order" in refusal
    assert not train([second], saved, named="1").refusal
    assert bool(train([second], saved, recovers=recovers, trains=trains, ranks=2).refusal) != trains
    assert not train([{"began": 1799135393.5}], train([{"began": 1799135392.5}]).origin, recovers=recovers).refusal


@pytest.mark.parametrize("recovers", [False, True])
def test_a_later_call_does_not_get_the_state_of_a_skipped_one_but_another_branch_does(start, recovers):
    def train(call, saved=None):
        launches = []
        if call == "fresh":
            launches.append(start(saved))
        elif call == "resumed":
            launches.append(start(saved, recovers=recovers, trains=True))
        launches.append(start(saved, recovers=recovers, trains=True))
        return launches[0]

    saved = train("fresh").origin
    assert not train("resumed", saved).refusal
    assert "differs in the line that starts it" in train("later", saved).refusal


def test_a_computed_hyperparameter_is_no_setting():
    module = SimpleNamespace(_hparams={"lr": 3e-4, "positive_weight": 37 / 61, "started": 1799135392})
    trainer = SimpleNamespace(gradient_clip_val=None, lightning_module=module, datamodule=None)
    assert _Integration._settings(SimpleNamespace(_trainer=trainer)) == {"gradient_clip_val": 0, "lr": 3e-4}


def test_no_value_of_an_argument_is_stored(start):
    command = "MADEUP== --openai_key MADEUP --pwd=MADEUP -pMADEUP --key -MADEUP hook=MADEUP --x MADEUP=1 --cfg a.toml"
    origin = start(command=command, config="login = 'MADEUP'").origin
    assert "--openai_key" in origin["launch"]
    assert "MADEUP" not in origin["launch"]


def test_describing_a_process_runs_no_code_of_its_objects_and_modules(monkeypatch):
    calls = []

    class Proxy:
        __getattribute__ = __repr__ = __str__ = lambda *given: calls.append(given[1:])

    class Lazy(ModuleType):
        __dict__ = property(lambda _: calls.append("__dict__"))
        __getattr__ = lambda _, name: calls.append(name)  # noqa: E731

    for name in ("wandb", "mlflow"):
        module = Lazy(name)
        module.__version__ = Proxy()
        monkeypatch.setitem(sys.modules, name, module)
    values = {"proxy": Proxy(), "inner": {"rate": 0.5, "gap": float("nan")}}
    assert objects.recorded(values | numbers_in(values)) == {"inner.rate": 0.5}
    assert objects.batch_settings(Proxy()) == {}
    assert code.libraries()["torch"] == torch.__version__
    patches.replace_everywhere({})
    Trackers(None, None, waits=False).flush()
    assert calls == []
