"""Models of transformers, under --protect and in a Trainer. The jobs share an image that has imported the library."""

import json
from pathlib import Path

import pytest
import torch

from support import jobs, warm
from support.protect_jobs import different, run

SCRIPT = Path(jobs.__file__).parent / "scripts" / "gpu_adapters.py"
MIB = 1 << 20


@pytest.fixture(autouse=True, scope="module")
def image():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(warm.MODULES, warm.TRANSFORMERS)
        yield


def job(folder, *options):
    return run(folder, *options, script="tied_transformer.py", ranks=2, arguments=("--steps", "9"))


@pytest.fixture(scope="module")
def unprotected(tmp_path_factory):
    return job(tmp_path_factory.mktemp("unprotected")).states


@pytest.mark.slow("two jobs that import transformers")
@pytest.mark.long
def test_a_trainer_with_tied_weights_survives_a_kill_with_the_same_bits(tmp_path, unprotected):
    broken = job(tmp_path, "--protect", "--faults", "rank=1,step=6,at=commit")
    (recovery,) = broken.of("recovery")
    assert (recovery["exact"], recovery["resume_step"] > 0) == (True, True), broken.output
    assert different(unprotected, broken.states) == []


@pytest.mark.slow("two runs of transformers")
def test_transformers_commits_without_waiting_for_the_gpu_and_survives_a_kill(mock, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    plain = jobs.reference(tmp_path / "plain", SCRIPT)
    faults = ["rank=0,step=5,at=commit"]
    killed = jobs.job(tmp_path / "killed", 1, SCRIPT, "--out", "out", options=("--protect",), faults=faults)
    assert killed.code == 0, killed.err
    assert killed.started() == {0: 2}
    assert "recomputed with the same result\n" in killed.err
    torch.testing.assert_close(killed.state(), plain.state(), rtol=0, atol=0)
    ours, theirs = killed.told(), plain.told()
    assert (ours["waits"], ours["bytes"] < MIB / 4) == (theirs["waits"], True)


@pytest.mark.slow("imports transformers, and may download a model")
@pytest.mark.long
@pytest.mark.parametrize("name", ["llama", "distilgpt2"])
def test_a_tied_model_survives_a_kill_with_the_bits_of_a_single_rank(name, tmp_path):
    script, device = (
        Path(jobs.__file__).parent / "scripts" / "modeljob.py",
        "cuda",
    )
    alone = jobs.reference(tmp_path / "alone", script, name, "--options", json.dumps({"device": device}))
    options = json.dumps({"device": device, "stages": 2})
    killed = jobs.job(tmp_path / "killed", 2, script, name, "--options", options, faults=["rank=1,step=3,at=backward"])
    assert killed.code == 0, killed.err
    assert killed.started() == {0: 1, 1: 2}
    found, expected = (torch.load(ended.folder / "out" / f"{name}.pt") for ended in (killed, alone))
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    assert torch.equal(found["lm_head.weight"], next(iter(found.values())))
    assert len({(ended.folder / "out" / f"{name}-rank-0.json").read_text() for ended in (killed, alone)}) == 1
