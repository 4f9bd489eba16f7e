"""An unmodified transformers script under --protect."""

import pytest
import torch

from support.protect_jobs import different, run


def job(folder, *options):
    return run(folder, *options, script="tied_transformer.py", ranks=2, arguments=("--steps", "9"))


@pytest.fixture(scope="module")
def unprotected(tmp_path_factory):
    if torch.accelerator.device_count() < 2:
        pytest.skip("needs 2 GPUs")
    return job(tmp_path_factory.mktemp("unprotected")).states


@pytest.mark.slow("two jobs that import transformers")
@pytest.mark.parametrize(("options", "kept"), [((), []), pytest.param(("--keep-ranks",), [0], marks=pytest.mark.long)])
def test_a_trainer_with_tied_weights_survives_a_kill_with_the_same_bits(tmp_path, unprotected, options, kept):
    broken = job(tmp_path, "--protect", "--faults", "rank=1,step=6,at=commit", *options)
    (recovery,) = broken.of("recovery")
    assert (recovery["exact"], recovery["resume_step"] > 0, recovery["kept_ranks"]) == (True, True, kept), broken.output
    assert different(unprotected, broken.states) == []
