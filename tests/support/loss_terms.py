"""Models whose own losses have different terms, and the comparison of one step with plain torch."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from support.threaded_job import ThreadedJob

LABELS = [[-100] * 3] * 2 + [[0, 1, 2], [2, -100, 1], [-100, -100, 1], [-100] * 3, [1, 1, 0], [-100, 2, 0]]


def entropy(logits, labels, **options):
    return F.cross_entropy(logits.flatten(0, 1), labels.flatten(), **options)


LOSSES = {
    "one term": lambda logits, labels, tags, other: 2 * entropy(logits, labels),
    "class weights": lambda logits, labels, tags, other: entropy(
        logits, labels, weight=(torch.arange(3.0, device=logits.device) - 1).abs() * 0.3
    ),
    "smoothed": lambda logits, labels, tags, other: entropy(logits, labels, label_smoothing=0.1),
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
        torch.testing.assert_close(before.detach() - trained[name].cpu(), expected, rtol=1e-4, atol=1e-6)
    assert threaded.engines[0].report.loss == pytest.approx(loss.item(), rel=1e-5)


def samples():
    inputs = torch.randn(8, 3, 4)
    return [{"x": inputs[at], "labels": torch.tensor(LABELS[at]), "tags": at % 3} for at in range(8)]
