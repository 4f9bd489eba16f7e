"""What a restart takes from the rank's earlier processes: the time of a fresh start, and the size of the heap."""

import pytest

from holdfast.ckpt.memory.memfd import Room
from holdfast.launcher.agent.ranks import spawner as spawner_module
from holdfast.launcher.agent.ranks.spawner import Spawner, import_patience_s
from holdfast.launcher.agent.ranks.watcher import Slot
from holdfast.proto.lease import Word
from holdfast.proto.messages.drill import DrillPhase


@pytest.mark.parametrize(("first_hello", "patience_s"), [(None, 60), (103, 10), (125, 25), (900, 60)])
def test_the_wait_for_the_fork_server_is_as_long_as_the_first_start(first_hello, patience_s):
    assert import_patience_s(100, first_hello) == patience_s


@pytest.mark.parametrize(
    ("available", "drill", "expected"),
    [(4000, DrillPhase.OFF, 1000), (3999, DrillPhase.OFF, 0), (4000, DrillPhase.STARTING_OVER, 0)],
)
def test_a_recovery_prepares_a_heap_only_if_all_ranks_could_waste_theirs(monkeypatch, available, drill, expected):
    monkeypatch.setattr(spawner_module, "room", lambda: Room(available, "host"))
    spawner = Spawner()
    spawner.programs = dict.fromkeys(range(2))
    spawner.drill = drill
    slot = Slot.vacant(0, 0, 0, 0)
    slot.page.lease.set(Word.HEAP_BYTES, 1000)
    assert spawner._heap_bytes(slot) == expected
    slot.page.close()
