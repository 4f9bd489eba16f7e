"""The arithmetic and the emulated layer of `holdfast bench pipeline`. Nothing is timed here."""

import torch

from holdfast.benchmarks.baselines.pipeline_models import SleepingLayer
from holdfast.benchmarks.throughput.pipeline import Turn, compared


def test_sides_are_compared_with_torchs_fastest_and_fail_with_other_gradients():
    sides = {"1F1B": (4.0, 1.0), "GPipe": (2.0, 1.1), "Trainer()": (1.0, 1.0)}
    lines = compared({side: [Turn(step_s, 0.0, 0.0, 0, norm)] for side, (step_s, norm) in sides.items()})
    found = [(line["side"], line["step"]["ratio"], line["failed"]) for line in lines]
    assert found == [("Trainer()", 0.5, False), ("GPipe", 1.0, True), ("1F1B", 2.0, False)]


def test_an_emulated_layer_sleeps_for_its_weights_gradient_only_when_that_is_computed(monkeypatch):
    monkeypatch.setattr(SleepingLayer, "sleeps", 0)
    layer = SleepingLayer(0.0)
    hidden = torch.ones(1, 8, requires_grad=True)
    torch.autograd.grad(layer(hidden).sum(), [hidden])
    assert SleepingLayer.sleeps == 2
    layer(hidden).sum().backward()
    assert SleepingLayer.sleeps == 5
