"""Skipped updates are counted, and a job that only skips does not succeed."""

import math
from typing import Any

import pytest
import torch

import holdfast
from holdfast.proto.errors import JobFailed
from holdfast.runtime.base.rank.session import Session
from holdfast.runtime.protect.guard.skip_count import SkipCount

pytestmark = pytest.mark.job


def own_loop(factors: list[float], *, fused: bool = False, state: Any = None) -> SkipCount:
    weight, scaler = torch.nn.Parameter(torch.ones(2)), torch.amp.GradScaler("cpu")
    optimizer, count = torch.optim.AdamW([weight], fused=fused), SkipCount(Session.from_environment(), [scaler])
    if state:
        count.load_state_dict(state)
    count.entered(0 if state is None else 5)
    count.starts()
    for step, factor in enumerate(factors, 1):
        scaler.scale(weight.sum() * factor).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        count.count(step, skipped=count.overflowed())
    count.ends()
    return count


def trainer(factors: list[float]) -> None:
    data, current = [(torch.ones(2), torch.ones(1))] * 4, [1.0]
    made = holdfast.Trainer(
        layers=[torch.nn.Linear(2, 1)],
        optimizer=torch.optim.AdamW,
        loss=lambda output, _: (output.register_hook(lambda gradient: gradient * current[0]), output.sum())[1],
        data=data,
        microbatch_size=2,
        microbatches=1,
        loss_scale="dynamic",
    )
    for step, current[0] in zip(made.steps(until=len(factors)), factors, strict=True):
        step.run()


@pytest.mark.parametrize("train", [own_loop, lambda factors: own_loop(factors, fused=True), trainer])
def test_skipped_updates_are_reported_and_end_a_job_that_does_not_train(
    train: Any, caplog: pytest.LogCaptureFixture
) -> None:
    train([math.nan] * 16 + [1.0, math.nan])
    assert "skipped" not in caplog.text
    with pytest.raises(JobFailed, match="every update was skipped"):
        train([math.nan] * 3)
    with pytest.raises(JobFailed, match=r"the loss scale has collapsed to 3\.1e-05 in step 32"):
        train([1.0] + [math.nan] * 40)
    assert caplog.text.count("were skipped") == caplog.text.count("the last 20 updates up to step 21 were") == 1


def test_a_restart_continues_the_count() -> None:
    assert own_loop([math.nan], state=own_loop([1.0, math.nan]).state_dict()).state_dict()["in_a_row"] == 2
    own_loop([math.nan], state={})
    with pytest.raises(JobFailed, match="every update was skipped"):
        own_loop([], state={"in_a_row": 5, "trained": False})
