"""The collectives that load weights are recorded apart, so that their size cannot spoil the setup's record."""

import pytest
import torch

from holdfast.runtime.protect.restart.groups import setup_record
from holdfast.runtime.protect.restart.groups.setup_record import NotRecorded, SetupRecord


def recorded(elements):
    record, weights = SetupRecord(), SetupRecord()
    weights.add("0", "broadcast", [torch.ones(elements)], None)
    record.extend(weights)
    record.add("0", "allreduce", [torch.tensor([7.0])], None)
    return SetupRecord.decode(record.encode())


def answer(record, operation, elements):
    record.answer("0", operation, [output := torch.zeros(elements)])
    return output.tolist()


def test_small_weights_are_answered():
    record = recorded(2)
    assert answer(record.weights(), "broadcast", 2) == [1, 1]
    assert answer(record, "allreduce", 1) == [7]


def test_large_weights_can_only_be_skipped(monkeypatch):
    monkeypatch.setattr(setup_record, "RECORD_BYTES", 16)
    record = recorded(5)
    with pytest.raises(NotRecorded, match="needs its weights"):
        answer(record.weights(), "broadcast", 5)
    assert answer(record, "allreduce", 1) == [7]
    record.check_answered()
