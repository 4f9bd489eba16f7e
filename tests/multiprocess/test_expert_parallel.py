"""transformers' expert parallelism under --protect ends with the weights that it has under torchrun."""

import pytest

from support import warm
from support.expert_jobs import (
    assert_same_model,
    check_recommended_options,
    protected,
    reported,
    under_torchrun,
    write_model,
)

pytestmark = pytest.mark.slow("a real job under each launcher")


@pytest.fixture(autouse=True)
def preloaded(monkeypatch):
    monkeypatch.setenv(warm.MODULES, warm.TRANSFORMERS)


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory):
    return write_model(tmp_path_factory.mktemp("pretrained"))


def test_a_kill_changes_no_expert_and_the_checkpoint_has_all_of_them(pretrained, tmp_path):
    ended = protected(tmp_path / "killed", pretrained, "fsdp_size=2", faults=["rank=1,step=8"])
    assert reported(ended, "recovery", "exact") == [True], ended.err
    assert reported(ended, "recovery", "resume_step")[0] >= 5
    assert_same_model(ended, under_torchrun(pretrained, "fsdp_size=2"))


@pytest.mark.long
@pytest.mark.parametrize("layout", ["fsdp_size=2", "fsdp_size=4"])
def test_the_recommended_options_keep_the_bits_through_a_kill_and_a_second_launch(pretrained, layout, tmp_path):
    check_recommended_options(tmp_path, pretrained, layout)
