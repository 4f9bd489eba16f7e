"""Long lists are stored incrementally, and come back with their types and bits after any edit."""

import json
import random
import struct
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest

from holdfast.ckpt.memory import metadata as blob
from holdfast.ckpt.memory.budget import with_margin
from holdfast.ckpt.memory.history import LIST, Histories, expanded, is_history
from holdfast.ckpt.memory.table import dumps
from holdfast.proto import cpython
from holdfast.proto.errors import SnapshotCorrupt

NAN = struct.unpack(">d", bytes.fromhex("fff8000000000123"))[0]
EDITS: list[Callable[[list[Any]], object]] = [
    lambda log: log[3].update(loss=-0.0),
    lambda log: log[1].update(step=True),
    lambda log: log[70].update(step=log[70].pop("step")),
    lambda log: log[5]["rates"].append(1),
    lambda log: log[6]["rates"].insert(0, log[5]["rates"].pop()),
    lambda log: log[7]["inner"][0].update(new=1),
    lambda log: log[-1].clear(),
    lambda log: log.__setitem__(101, 1),
    lambda log: log.__setitem__(101, 1.0),
    lambda log: log.pop(9),
    lambda log: log.reverse(),
    lambda log: log.__delitem__(slice(100, None)),
    lambda log: log.clear(),
]


def assert_stored_exactly(histories: Histories, state: Any) -> None:
    condensed = histories.condensed(state)
    stored = json.loads(dumps(blob.encode(condensed)[0]))
    assert blob.encode(blob.decode(stored)) == blob.encode(expanded(condensed)) == blob.encode(state)


def test_a_history_has_the_types_and_bits_of_its_items() -> None:
    kinds = [None, True, 1, 1 << 80, -0.0, NAN, "é\ud800", (), [], {}, (1, [2.5]), {1: 2, "1": 3.0}, {"1": 1, 1: None}]
    kinds += [np.float32(0.1), np.float64(NAN), np.int8(-1), np.bool_(True), '{"$chunk":0}']
    log = random.Random(0).choices(kinds, k=500)
    state = {"log": log, "by step": dict(enumerate(log)), "text": '{"$chunk":0}', "raw": [b"x"] * 99}
    assert [is_history(value) for value in Histories().condensed(state).values()] == [True, True, False, False]
    assert_stored_exactly(Histories(), state)


@pytest.mark.parametrize("portable", [False, True])
@pytest.mark.parametrize("restored", [False, True])
def test_every_edit_is_in_the_next_history(restored: bool, portable: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if portable:
        monkeypatch.setattr(cpython, "_has_known_layout", lambda: False)
    log = [{"step": step, "loss": 0.0, "rates": [0.1], "inner": ({},)} for step in range(330)]
    histories = Histories()
    stored = histories.condensed(log)
    if restored:
        histories = Histories()
        log = histories.restored(stored)
        assert list(map(id, histories.condensed(log))) == list(map(id, stored))
    for edit in EDITS:
        edit(log)
        assert_stored_exactly(histories, {"log": log})


def test_appending_encodes_only_the_end_and_gives_what_a_new_process_gets() -> None:
    log = [{"step": step, "loss": 1 / step} for step in range(1, 20_000)]
    histories = Histories()
    before = histories.condensed(log)
    for _ in range(100):
        log.append({"step": len(log), "loss": 0.5})
        after = histories.condensed(log)
        assert len(after) < 16
        assert set(map(id, after[:-1])) <= set(map(id, before))
        before = after
    assert before == Histories().condensed(expanded(before))


@pytest.mark.parametrize("stored", [["h"], ["h", "other"], ["h", LIST, "AAAA"], ["h", LIST, 1]])
def test_a_damaged_history_is_refused(stored: list[Any]) -> None:
    with pytest.raises(SnapshotCorrupt):
        blob.decode(stored)


@pytest.mark.parametrize(("state_bytes", "replacements"), [(13 << 30, 0), (100 << 20, 1), (1 << 20, 5)])
def test_50_mb_of_growth_replace_only_small_buffers_and_rarely(state_bytes: int, replacements: int) -> None:
    sizes = [with_margin(state_bytes)]
    for needed in range(state_bytes, state_bytes + 50_000_000, 1 << 20):
        if needed > sizes[-1]:
            sizes.append(with_margin(needed, has_grown=True))
    assert len(sizes) - 1 <= replacements
