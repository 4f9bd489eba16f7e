"""A step of Trainer(model=...) has the gradients of plain torch, however many terms the model's loss has."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import default_collate

from support import zoo
from support.threaded_job import ThreadedJob, assert_equal

pytestmark = pytest.mark.job
LABELS = [[-100] * 3] * 2 + [[0, 1, 2], [2, -100, 1], [-100, -100, 1], [-100] * 3, [1, 1, 0], [-100, 2, 0]]


def entropy(logits, labels, **options):
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten(), **options)


LOSSES = {
    "one term": lambda logits, labels, tags, other: 2 * entropy(logits, labels),
    "reconstruction": lambda logits, labels, tags, other: entropy(logits, labels).nan_to_num() + other,
    "shifted": lambda logits, labels, tags, other: 0.5 * entropy(logits[:, :-1], labels[:, 1:]) + other,
    "selected": lambda logits, labels, tags, other: F.cross_entropy(logits[labels >= 0], labels[labels >= 0]) + other,
    "two entropies": lambda logits, labels, tags, other: (
        entropy(logits, labels) + F.cross_entropy(-logits[:, 0], tags, ignore_index=0)
    ),
}


class Net(nn.Module):
    def __init__(self, terms):
        super().__init__()
        torch.manual_seed(0)
        self.blocks = nn.ModuleList(nn.Linear(4, 4) for _ in range(2))
        self.classes, self.decoder, self.terms = nn.Linear(4, 3), nn.Linear(4, 4), terms

    def forward(self, x, labels, tags):
        hidden = x
        for block in self.blocks:
            hidden = block(hidden).tanh()
        return {"loss": LOSSES[self.terms](self.classes(hidden), labels, tags, F.mse_loss(self.decoder(hidden), x))}


def one_step(model, data, ranks, **options):
    threaded = ThreadedJob(
        ranks,
        "exact",
        model=model,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=1.0),
        data=data,
        shuffle=False,
        microbatch_size=2,
        microbatches=len(data) // 2,
        **options,
    )
    threaded.train(1)
    return threaded


def assert_step_of(loss, model, threaded):
    loss.backward()
    trained = threaded.engines[0].model.module.state_dict()
    for name, before in model.named_parameters():
        expected = torch.zeros_like(before) if before.grad is None else before.grad
        torch.testing.assert_close(before.detach() - trained[name], expected, rtol=1e-4, atol=1e-6)
    assert threaded.engines[0].report.loss == pytest.approx(loss.item(), rel=1e-5)


@pytest.mark.parametrize("terms", LOSSES)
def test_microbatches_with_few_or_no_labels_give_the_step_of_one_large_batch(terms):
    model, inputs = Net(terms), torch.randn(8, 3, 4)
    data = [{"x": inputs[at], "labels": torch.tensor(LABELS[at]), "tags": at % 3} for at in range(8)]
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
