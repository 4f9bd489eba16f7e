"""The switch for skipped loading of weights. tests/interop/test_protect_deepspeed.py has the real jobs."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from torch import nn

from holdfast.proto import env
from holdfast.runtime.protect.frameworks.transformers import initial_weights, pretrained


@pytest.mark.parametrize(("value", "skips"), [("on", True), ("off", False)])
def test_the_switch_leaves_loading_alone_although_a_restart_may_skip_it(value, skips, monkeypatch):
    wrapped = []
    monkeypatch.setenv("HOLDFAST_SKIP_LOADING", value)
    monkeypatch.setenv(env.AGENT, "agent")
    monkeypatch.setattr(pretrained, "after_import", wrapped.append)
    monkeypatch.setattr(pretrained, "repeats_script", lambda: True)
    monkeypatch.setattr(pretrained.setup, "recalled", lambda key: ["model"])
    pretrained.watch_loading.__wrapped__()
    assert len(wrapped) == 2 * skips

    monkeypatch.setattr(initial_weights, "_is_sharded_by_fsdp2", lambda trainer: True)
    monkeypatch.setattr(initial_weights, "SkipPermission", lambda key: SimpleNamespace(skips=True))
    accelerator = SimpleNamespace(prepare=None, is_fsdp2=True)
    trainer = SimpleNamespace(model=nn.Linear(1, 1), accelerator=accelerator, is_deepspeed_enabled=False)
    with ExitStack() as undo:
        assert initial_weights.InitialWeights(trainer, undo).are_skipped == skips
        assert (accelerator.prepare is not None) == skips
