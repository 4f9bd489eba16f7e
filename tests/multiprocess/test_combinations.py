"""A share of the jobs that cover every pair of features. `make long-combinations` runs all, and random ones."""

import itertools

import pytest

from support.combinations import compare, table


def pairs_in(jobs):
    return {pair for job in jobs for pair in itertools.combinations(job.items(), 2)}


@pytest.mark.slow("builds the table of all pairs")
@pytest.mark.parametrize("api", table.LAYOUTS)
def test_the_jobs_cover_every_pair_that_can_occur(api):
    assert pairs_in(table.all_pairs(api, 0)) == pairs_in(table.at_random(api, seed) for seed in range(3000))


@pytest.mark.slow("most jobs recover once and resume once")
@pytest.mark.parametrize(("api", "index"), [("trainer", 2), ("protect", 0)])
def test_a_job_computes_what_plain_pytorch_computes(tmp_path, api, index):
    job = table.all_pairs(api, 0)[index]
    print(job)
    compare.check(tmp_path, job)


@pytest.mark.slow("two jobs of four ranks")
def test_a_slice_whose_first_shard_is_empty_is_saved_and_resumed(tmp_path):
    compare.check(tmp_path, table.plainest("trainer", layout="tensor, zero3", lora=True, resume="same layout"))
