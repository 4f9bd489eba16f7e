"""The scheduler of a checkpoint describes the combined optimizer's groups, whichever ranks hold them."""

from holdfast.ckpt.scheduler_state import scheduler_for


def rank(rates, **scheduler):
    groups = [{"names": [name]} for name in rates]
    return {"groups": groups, "scheduler": {"last_epoch": 3, "base_lrs": list(rates.values()), **scheduler}}


def test_each_group_gets_the_rate_from_the_rank_that_holds_it():
    ranks = [{}, rank({"0.weight": 0.1}), rank({"1.weight": 0.2, "1.bias": 0.3})]
    found = scheduler_for([["0.weight"], ["1.weight"], ["1.bias"]], ranks)
    assert found == {"last_epoch": 3, "base_lrs": [0.1, 0.2, 0.3]}


def test_states_that_cannot_be_combined_give_the_first_ranks():
    ranks = [rank({"0.weight": 0.1}, own=[1, 2]), rank({"1.weight": 0.2}, own=[1])]
    assert scheduler_for([["0.weight"], ["1.weight"]], ranks) == ranks[0]["scheduler"]


def test_a_job_without_a_scheduler_has_none():
    assert scheduler_for([["0.weight"]], [{"groups": [{"names": ["0.weight"]}]}]) is None
