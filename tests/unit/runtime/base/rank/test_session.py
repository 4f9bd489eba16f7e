"""Which steps rank 0 reports to the coordinator, under a virtual clock."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from holdfast.proto.recovery.durability import Durability
from holdfast.runtime.base.rank import session as session_module
from holdfast.runtime.base.rank.session import Session

EVERY_EIGHTH = list(range(264, 361, 8))


@pytest.mark.parametrize(
    ("every", "sealed", "elastic", "expected"),
    [
        (256, 256, False, [264, 272, 280, 288, 312, 336, 360]),
        (256, 128, False, EVERY_EIGHTH),
        (256, 256, True, EVERY_EIGHTH),
        (0, 256, False, EVERY_EIGHTH),
    ],
    ids=["protected", "the snapshot lags", "elastic", "fixed interval"],
)
def test_reports_are_rarer_only_long_after_an_automatic_snapshot(monkeypatch, every, sealed, elastic, expected):
    monkeypatch.setattr(Session, "latest", None)
    member = Mock()
    session = Session(Mock(rank=0, elastic=elastic), member, Mock(scalars={}), Mock(scalars={}))
    session.snapshot_every = every
    session.snapshot_due = 256
    for step in range(264, 361):
        monkeypatch.setattr(session_module, "time", SimpleNamespace(monotonic=lambda now_s=step / 10: now_s))
        session.committed(step, 0.0, Durability(sealed), first=False)
    assert [call.args[0].step for call in member.committed.call_args_list] == expected
