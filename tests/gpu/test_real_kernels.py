"""Jobs with two kills on one real GPU, compared with plain PyTorch."""

import importlib.util
import shutil
import sys
from pathlib import Path

import pytest

from support import jobs
from support.cuda_mock.controls import IS_MOCKED
from support.gpu_jobs import assert_same, events

pytestmark = pytest.mark.skipif(IS_MOCKED, reason="the mock GPUs compute with the CPU's kernels")

SCRIPT = Path(jobs.__file__).parent / "scripts" / "real_kernels.py"
FRAMEWORKS = ("transformers", "lightning")
CAN_COMPILE = importlib.util.find_spec("triton") and any(map(shutil.which, ("gcc", "clang")))
COMPILED = pytest.param(
    "compiled", marks=pytest.mark.skipif(not CAN_COMPILE, reason="needs a GPU, Triton and a C compiler")
)
KINDS = ("loop", "ddp", "fsdp", "gloo", "convolutions", COMPILED, "graph", *FRAMEWORKS)
KILLS = ["rank=0,step=8", "rank=0,step=17,at=snapshot"]
NO_DOWNLOADS = {"USE_HUB_KERNELS": "0"}  # On a GPU, transformers would download compiled kernels.


def ranks_of(kind):
    return 2 if kind == "gloo" else 1  # test_jobs.py has NCCL between ranks.


def plain(folder, kind, *more):
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(ranks_of(kind))]
    command = [sys.executable, *torchrun, str(SCRIPT), kind, *more, "--plain", "--out", "out"]
    ended = jobs.execute(folder, command, env=NO_DOWNLOADS)
    assert ended.code == 0, ended.err
    return ended


def killed(folder, kind, *more):
    options = ("--protect",) if kind in FRAMEWORKS else ()
    arguments = (kind, *more, "--out", "out")
    ended = jobs.job(folder, ranks_of(kind), SCRIPT, *arguments, faults=KILLS, options=options, env=NO_DOWNLOADS)
    print(ended.err)
    assert ended.code == 0, ended.err
    return ended


@pytest.mark.parametrize("kind", KINDS)
def test_with_deterministic_kernels_the_weights_are_those_of_plain_pytorch(kind, tmp_path):
    ended = killed(tmp_path / "killed", kind, "--deterministic")
    assert_same(ended, plain(tmp_path / "plain", kind, "--deterministic"))
    assert events(ended, "recovery", "outcome") == ["verified"] * len(KILLS), ended.err


@pytest.mark.parametrize("kind", KINDS)
def test_the_noise_of_default_kernels_is_not_taken_for_a_wrong_recovery(kind, tmp_path):
    ended = killed(tmp_path, kind)
    outcomes = events(ended, "recovery", "outcome")
    assert len(outcomes) == len(KILLS), ended.err
    assert set(outcomes) <= {"verified", "restored"}, ended.err
    assert all(tensor.isfinite().all() for tensor in ended.state().values())


@pytest.mark.parametrize("stages", [1, 2])
def test_a_trainer_ends_with_the_bits_of_one_uninterrupted_rank(stages, tmp_path):
    faults = [f"rank={stages - 1},step=8,at=backward", "rank=0,step=17,at=snapshot"]
    ended = jobs.job(tmp_path / "killed", stages, SCRIPT, "trainer", "--out", "out", faults=faults)
    print(ended.err)
    assert ended.code == 0, ended.err
    assert len(events(ended, "recovery", "event")) == len(faults), ended.err
    assert_same(ended, jobs.reference(tmp_path / "alone", SCRIPT, "trainer"))
