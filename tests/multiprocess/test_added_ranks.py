"""Ranks that a resume adds share a sampler's order if they would under torchrun."""

import json

import pytest

from support import jobs
from support.protect_jobs import SCRIPTS

pytestmark = pytest.mark.job


def test_each_sample_comes_once_if_all_ranks_shuffle_with_a_seed_of_this_launch(tmp_path):
    options = ("--checkpoint-dir", str(tmp_path / "saved"), "--resume", "latest")
    for ranks, epochs in ((1, "1"), (2, "4")):
        ended = jobs.job(tmp_path, ranks, SCRIPTS / "drawn_seed.py", epochs, options=options)
        assert ended.code == 0, ended.err
    printed = [json.loads(line) for line in ended.out.splitlines() if line.startswith('{"epoch"')]
    assert [epoch["counts"] for epoch in printed if epoch["epoch"] > 0] == [[1] * 24] * 3
