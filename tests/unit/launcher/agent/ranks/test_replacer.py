"""How an agent carries out the orders to restart the ranks of a `protect()` script."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from holdfast.launcher.agent.ranks.replacer import Replacer
from holdfast.launcher.agent.ranks.spawner import Starter
from holdfast.launcher.agent.ranks.watcher import Slot, SlotState
from holdfast.launcher.options import JobOptions
from holdfast.proto.messages import Adopt


@pytest.mark.parametrize("alone", [True, False])
def test_a_start_that_is_still_pending_does_not_use_the_store_of_the_next_restart(alone):
    """The process would publish its address there and be killed, and the other ranks would connect to that address."""
    starter, slots, started = Starter(), {rank: Slot.vacant(rank, rank, 0, 0) for rank in (0, 1)}, []
    slots[0].state = slots[1].state = SlotState.LOST

    def launch(slot):
        slot.state, slot.incarnation = SlotState.RUNNING, slot.incarnation + 1
        started.append((slot.rank, slot.incarnation, starter.store))

    def order(rank, incarnation, store, alone=False):
        replacer.adopt(Adopt(0, rank, incarnation, True, store, (2, 0, 1), 2, 0, alone))

    replacer = Replacer(
        JobOptions(budget=3),
        None,
        watcher=SimpleNamespace(slots=slots),
        starter=starter,
        processes=SimpleNamespace(launch=launch, terminate=lambda slot: None, is_released=None),
        status=None,
        held=tuple,
        devices=None,
    )
    replacer.template = object()
    exited, slots[1].proc = slots[1].proc, SimpleNamespace(poll=lambda: None)
    order(1, 1, "here:1", alone)
    order(0, 2, "here:2")
    slots[1].proc = exited
    replacer.retry_pending()
    order(1, 2, "here:2")
    assert started == [(0, 2, "here:2"), (1, 2, "here:2")]
