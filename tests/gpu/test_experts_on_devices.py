"""transformers' expert parallelism with tensor parallelism, which Accelerate refuses on CPUs."""

import pytest

from support import warm
from support.expert_jobs import check_recommended_options, write_model
from support.gpus import require_gpus


@pytest.mark.long
@pytest.mark.slow("a real job under each launcher")
def test_the_recommended_options_keep_the_bits_through_a_kill_and_a_second_launch(tmp_path, monkeypatch):
    require_gpus(2, "transformers takes a GPU for each rank")
    monkeypatch.setenv(warm.MODULES, warm.TRANSFORMERS)
    monkeypatch.setenv("USE_HUB_KERNELS", "0")  # On a GPU, transformers would download compiled kernels.
    check_recommended_options(tmp_path, write_model(tmp_path / "pretrained"), "tp_size=2")
