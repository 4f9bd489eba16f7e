"""A step of Trainer(model=...) has the gradients of plain torch, however many terms the model's loss has."""

from __future__ import annotations

import copy

import pytest
import torch
from torch.utils.data import default_collate

from support import zoo
from support.loss_terms import LOSSES, Net, assert_step_of, one_step, samples
from support.threaded_job import assert_equal

pytestmark = pytest.mark.job


@pytest.mark.parametrize("terms", LOSSES)
def test_microbatches_with_few_or_no_labels_give_the_step_of_one_large_batch(terms):
    model, data = Net(terms), samples()
    alone = one_step(copy.deepcopy(model), data, 1)
    assert_equal(one_step(copy.deepcopy(model), data, 4, stages=2), alone)
    assert_step_of(model(**default_collate(data))["loss"], model, alone)


def test_a_router_loss_counts_equally_for_each_microbatch_beside_padded_labels():
    model, data = zoo.build("mixtral", dropout=0.0), zoo.data("mixtral")[:6]
    data[2:4] = [sample | {"labels": torch.full_like(sample["labels"], -100)} for sample in data[2:4]]
    threaded = one_step(copy.deepcopy(model), data, 1)
    whole = model.train()(**default_collate(data))
    routers = [model(**default_collate(data[at : at + 2])).aux_loss for at in range(0, 6, 2)]
    assert_step_of(whole.loss + model.router_aux_loss_coef * (sum(routers) / 3 - whole.aux_loss), model, threaded)
