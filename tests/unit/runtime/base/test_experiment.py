"""A finished state goes to every requeue of its training, and to no other training."""

import json
import os
import random
import sys
from argparse import Namespace
from dataclasses import asdict, replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset, random_split

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.experiment import objects
from holdfast.runtime.base.experiment.check import ExperimentCheck
from holdfast.runtime.base.experiment.fingerprint import Fingerprint, changes
from holdfast.runtime.base.repeat import launch

ROWS = torch.arange(400.0).view(200, 2)


@pytest.fixture
def start(monkeypatch, tmp_path):
    """Runs a launch that resumes from the origin of step 20, if it gets one, and returns its own."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SLURM_JOB_ID", "77")

    def refuse(error, **_):
        raise error

    def run(saved=None, *, command="", lr=0.1, seed=0, ranks=1, data=ROWS, limits=(20,), files=None, loaded_lr=None):
        for name, text in (files or {}).items():
            Path(name).write_text(text)
            os.utime(name, (1, 1))
        monkeypatch.setattr(sys, "argv", ["train.py", *command.split()])
        monkeypatch.setattr(launch, "_process", launch._Process(id="second" if saved else "first"))
        torch.manual_seed(seed)
        model = torch.nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)
        if loaded_lr:
            groups = [optimizer.state_dict()["param_groups"][0] | {"lr": loaded_lr}]
            optimizer.load_state_dict({"state": {0: {"momentum_buffer": torch.ones(1, 2)}}, "param_groups": groups})
        identity = SimpleNamespace(rank=0, world_size=ranks, incarnation=0, checkpoints="run")
        session = SimpleNamespace(identity=identity, trainer=1, has_successor=lambda: False, refuse=refuse)
        check = ExperimentCheck(session, lambda: objects.of_own_loop([optimizer], [model]))
        if saved:
            launch.restored(saved)
            check.restored(20)
        check.reads(DataLoader(data))
        for limit in limits:
            check.ends_at(limit)
            if limit > 20:
                check.trains()
            check.idle()
        return launch.origin()

    return run


def commands(first, second):
    return {"command": first}, {"command": second}


def edited(command, name, first, second):
    return {"command": command, "files": {name: first}}, {"command": command, "files": {name: second}}


OTHERS = {
    "lr (0.1 to 0.2)": ({}, {"lr": 0.2}),
    "lr (0.1 to 0.5)": ({}, {"lr": 0.5, "ranks": 2}),
    "lr (0.1 to 0.3)": ({"limits": (10, 20)}, {"lr": 0.3, "limits": (10, 20)}),
    "the seed (42 to 1234)": ({"seed": 42}, {"seed": 1234}),
    "the length (20 to 10)": ({}, {"limits": (10,)}),
    "--alpha (0.5 to 0.7)": commands("--alpha 0.5", "--alpha=0.7"),
    "--alpha (unset to 0.7)": commands("", "--alpha 0.7"),
    "--augment": commands("", "--augment"),
    "--depth (3 to unset)": commands("--depth 3", ""),
    "--warmup-steps (500 to 2000)": commands("--warmup-steps 500", "--warmup-steps 2000"),
    "argument 1 (0.5 to 0.001)": commands("0.5 a", "1e-3 b"),
    "loss.kind": commands("loss.kind=l1", "loss.kind=mse"),
    "--fold (0 to 1)": commands("--fold 0", "--fold 1"),
    "--dataset_name": commands("--dataset_name org/chat", "--dataset_name org/code"),
    "loss.mix in --config (1 to 2)": edited("--config a.toml", "a.toml", "loss.mix = 1", "loss.mix = 2"),
    "the content of --data": edited("--data a.txt", "a.txt", "one", "two"),
    "the data": ({}, {"data": ROWS[:50]}),
    "in the data": ({"command": "0"}, {"command": "1", "data": -ROWS}),
}
REQUEUES = {
    "unseeded": ({"seed": 2**40 + 5}, {"seed": 2**50, "data": -ROWS}),
    "seeded by the clock": ({"seed": 1798891200}, {"seed": 1798891201}),
    "drawn before the seed is set": ({}, {"data": -ROWS[:180]}),
    "random split": tuple({"data": random_split(TensorDataset(ROWS), [150, 50])[0]} for _ in range(2)),
    "dates": commands("--x 2027-01-02 --y 1798891200.5 out/0102", "--x 2027-01-03 --y 1798891300.5 out/0103"),
    "job ids": commands("--job-id 1 --x 4711 --y a76 12", "--job-id 2 --x 4712 --y a77 13"),
    "outputs": commands("--output_dir a --name a first.pt", "--output_dir b --name b second.pt"),
    "staged data": commands("--data /scratch/a/rows", "--data /scratch/b/rows"),
    "flags of a resume": commands("--num-workers 2", "--num-workers 4 --resume --overwrite --init last"),
    "generated configuration": edited("--config a.json", "a.json", '{"run_name": "a"}', '{"run_name": "b"}'),
    "overwritten output": edited("a.txt", "a.txt", "one", "two"),
    "own checkpoint": ({}, {"loaded_lr": 0.003, "seed": 20}),
    "more ranks": ({"command": "--batch 8"}, {"command": "--batch 2", "ranks": 4, "lr": 0.4, "data": ROWS[::4]}),
    "extension": ({}, {"lr": 0.2, "data": ROWS[:50], "limits": (30,)}),
    "new rate in a later loop": ({"limits": (10, 30)}, {"lr": 0.2, "limits": (10, 30)}),
    "limit lowered in mid-run": ({"limits": (100,)}, {"limits": (20,)}),
}


@pytest.mark.parametrize("difference", OTHERS)
def test_another_training_gets_a_finished_state_only_by_its_path(start, monkeypatch, difference):
    first, second = OTHERS[difference]
    saved = start(**first)
    with pytest.raises(ConfigError, match=r"another --checkpoint-dir.*--resume run") as refusal:
        start(saved, **second)
    assert difference in str(refusal.value)
    monkeypatch.setenv(env.RESUME_NAMED, "1")
    assert launch.LaunchRecord.of(start(saved, **second)).id == "second"


@pytest.mark.parametrize("kind", REQUEUES)
def test_the_same_training_is_never_refused(start, kind):
    first, second = REQUEUES[kind]
    assert launch.LaunchRecord.of(start(start(**first), **second)).id == "second"


@pytest.mark.parametrize("origin", [{"generation": 1}, {"launch": '{"id": "old"}'}])
def test_a_checkpoint_without_a_fingerprint_is_accepted(start, origin):
    assert launch.LaunchRecord.of(start(origin, command="--alpha 0.5")).training["options"] == {"--alpha": 0.5}


def test_a_fold_does_not_continue_the_one_that_was_skipped_even_if_it_is_longer(start):
    def train(folds, saved=None):
        for fold, steps in folds:  # noqa: B007
            return start(saved, limits=(steps,))
        return None

    saved = train([(0, 20)])
    assert train([(0, 21)], saved)
    with pytest.raises(ConfigError, match=r"fold \(0 to 1\).*do not skip"):
        train([(1, 21)], saved)


def test_a_default_may_be_spelt_out_and_its_data_file_counts(start):
    arguments = Namespace(mix_rate=0.5, data="a.txt")
    saved = start(files={arguments.data: "one"})
    assert start(saved, command="--mix-rate 0.5 --data a.txt")
    with pytest.raises(ConfigError, match="the content of data"):
        start(saved, files={arguments.data: "two"})


def test_a_loop_variable_that_is_the_limit_may_be_raised(start):
    saved = None
    for count in (20, 30):
        saved = start(saved, limits=(count,))
    assert launch.LaunchRecord.of(saved).training["position"] == {"count": 30}


def test_arguments_are_stored_and_listed_without_secrets(start):
    origin = start(command="--hf-token MADEUP1 --out a --cfg a.json", files={"a.json": '{"login": "MADEUP2"}'})
    assert "MADEUP" not in json.dumps(origin)
    saved = Fingerprint.of(launch.LaunchRecord.of(origin).training)
    assert changes(saved, Fingerprint.of(asdict(saved))) == []
    ours = replace(saved, arguments=[*saved.arguments, "--out", "b", "--fast"], data="other")
    assert changes(saved, ours) == ["--out (a to b)", "--fast (unset to set)", "the data"]


def test_a_digest_calls_no_dataset_draws_nothing_and_copies_no_array():
    calls = []

    class Rows(torch.utils.data.Dataset):
        def __init__(self, value):
            self.parts = [torch.tensor(value).expand(1 << 25, 1 << 25), np.broadcast_to(value, (1 << 50,)), self]

        __len__ = __getitem__ = __getattr__ = lambda *given: calls.append(given)

    before = random.getstate(), torch.get_rng_state().tolist()
    assert objects.data_digest(Rows(1)) == objects.data_digest(Rows(1)) != objects.data_digest(Rows(2))
    assert (objects.sample_count(Rows(1)), calls) == (0, [])
    assert (random.getstate(), torch.get_rng_state().tolist()) == before
