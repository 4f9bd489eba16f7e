"""`Protected` shows only what users call."""

import inspect
import sys
import textwrap
from unittest import mock

import pytest
import torch

import holdfast
from holdfast.runtime.protect import api
from holdfast.runtime.protect.data.loader import Batches
from holdfast.runtime.protect.loop import ProtectedLoop

from support import jobs

pytestmark = pytest.mark.job

PUBLIC = {
    "accumulation",
    "batch",
    "batches",
    "commit",
    "end",
    "epoch",
    "epochs",
    "memory",
    "safe_step",
    "source",
    "step",
    "steps",
    "wait_for_copy",
}
SETUP = """
import torch, holdfast
from holdfast.proto.lease import SCALAR
model, data = torch.nn.Linear(1, 1), ["a", "b"]
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
"""


def run_alone(folder, script):
    """Run a script in a process of its own, because protect() can be called only once and installs global hooks."""
    (folder / "alone.py").write_text(SETUP + textwrap.dedent(script))
    ended = jobs.execute(folder, [sys.executable, "alone.py"])
    assert ended.code == 0, ended.err


def public(names):
    return {name for name in names if not name.startswith("_")}


def test_only_the_documented_members_are_listed():
    run = api.Protected(mock.create_autospec(ProtectedLoop, instance=True))
    assert public(dir(holdfast.Protected)) == public(dir(run)) == PUBLIC
    assert all(inspect.getdoc(getattr(holdfast.Protected, name)) for name in PUBLIC)


def test_the_public_members_work(tmp_path):
    script = """
        run = holdfast.protect(model, optimizer)
        run.memory = {"seen": []}
        for epoch in run.epochs(2):
            for step, batch in run.batches(data):
                optimizer.step()
                run.memory["seen"].append((step, run.epoch, run.batch, batch))
        assert run.memory["seen"] == [(0, 0, 0, "a"), (1, 0, 1, "b"), (2, 1, 0, "a"), (3, 1, 1, "b")]
        assert list(run.steps(until=5)) == [4]
        run.commit(0.5, metrics={"val_loss": 2, "accuracy": 1})
        page = run._implementation._session.lease.page
        found = SCALAR.iter_unpack(page.scalars(0)[1])
        scalars = [(step, name.rstrip(bytes(1)), value) for value, step, *_, name in found]
        assert scalars == [*((step, b"learning_rate", 0.1) for step in (1, 2, 3, 4)), (6, b"val_loss", 2)], scalars
        run.end()
        assert (type(run), run.step, run.source, run.safe_step) == (holdfast.Protected, 6, "fresh", -1)
        assert not hasattr(run, "no_such_member")
    """
    run_alone(tmp_path, script)


def test_only_the_doubt_about_a_loader_that_is_read_again_can_be_settled_by_verification():
    class Stream:
        def __iter__(self):
            return iter([1])

    class Noisy(list):
        pass

    class WithWorkers(Stream):
        num_workers = 2
        state_dict = load_state_dict = dict

    noisy = Noisy([1])
    noisy.generator = torch.Generator()
    assert not Batches(torch.utils.data.DataLoader(noisy)).doubt.reason  # Its generator is restored.
    doubts = [Batches(loader).doubt for loader in ([1], Stream(), WithWorkers())]
    assert [(bool(one.reason), one.verifiable) for one in doubts] == [(False, False), (True, True), (True, False)]


def test_step_result_is_exported():
    assert holdfast.StepResult is holdfast.runtime.StepResult
    assert "StepResult" in dir(holdfast)
