"""When a healthy rank may abort its process groups."""

from unittest.mock import Mock

import pytest
import torch

from holdfast.proto import env
from holdfast.proto.messages.rank import Form
from holdfast.proto.recovery.durability import Durability
from holdfast.runtime.protect.restart.groups.registry import ProcessGroups
from holdfast.runtime.protect.restart.keeper import RankKeeper


@pytest.mark.parametrize(("device", "sealed", "aborts"), [("cuda", 6, False), ("cuda", 7, True), ("cpu", 6, True)])
def test_a_gpu_is_not_aborted_while_older_snapshots_could_complete_a_corrupted_step(
    monkeypatch, device, sealed, aborts
):
    monkeypatch.setenv(env.KEEP_RANKS, "1")
    monkeypatch.setattr(ProcessGroups, "installed", groups := ProcessGroups(None))
    keeper = RankKeeper(session := Mock(trainer=1, fenced=True))
    keeper.attach(Mock(param_groups=[]), Mock(durability=Durability(sealed)), Mock(), Mock(), [], traced=False)
    keeper.connect(Form(2, (), 6, superseded_step=7), torch.device(device))
    session.on_fence.call_args.args[0]()
    assert (groups.aborted, keeper.lost) == (aborts, True)
    assert [call.args[0].waits for call in session.send.call_args_list] == ([] if aborts else [True])
