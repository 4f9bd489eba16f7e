"""Runs scripts/gpujob.py, and the runs that it must equal."""

import sys
from pathlib import Path

import pytest
import torch

from support import jobs
from support.scenarios import divided, once_in_a_run

SCRIPT = Path(jobs.__file__).parent / "scripts" / "gpujob.py"
AUTO = ("--snapshot-every", "auto", "--mtbf", "999d")


def run(folder, ranks, options, arguments, faults=(), **variables):
    arguments = (*arguments, "--out", str(folder / "out"))
    ended = jobs.job(folder, ranks, SCRIPT, *arguments, options=options, faults=faults, env=variables)
    assert ended.code == 0, ended.err
    assert "tensors travel through host memory" not in ended.err
    return ended


def under_torchrun(folder, script, *arguments):
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2", str(script)]
    ended = jobs.execute(folder, [*command, *arguments, "--plain", "--out", "out"])
    assert ended.code == 0, ended.err
    return ended


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    """A loop under torchrun without Holdfast, or a Trainer on one rank without any communication."""

    def job(kind, *more):
        def make(folder):
            if kind == "trainer":
                return run(folder, 1, (), (kind, *more))
            return under_torchrun(folder, SCRIPT, kind, *more)

        return once_in_a_run(tmp_path_factory, (SCRIPT, kind, more), make)

    return job


def run_scenario(folder, ranks, options, arguments, faults, **variables):
    """One job with these Scripted faults, whose arguments are values of the script's --fail."""
    in_script = [word for fault in faults.values() for word in fault.arguments]
    in_launcher = [word for fault in faults.values() for word in fault.faults]
    if in_script:
        arguments = (*arguments, "--fail", *in_script)
    return divided(run(folder, ranks, options, arguments, in_launcher, **variables), faults)


def assert_same(ended, reference):
    state = ended.state()
    expected = reference.state()
    assert state.keys() == expected.keys()
    assert [name for name in state if not torch.equal(state[name], expected[name])] == []
    assert all(tensor.isfinite().all() for tensor in state.values())


def events(ended, kind, field):
    return [event[field] for event in ended.events if event["event"] == kind]
