"""Between automatic snapshots, ranks stop reporting only while the last decision leaves a buffer free."""

from dataclasses import replace

import pytest

from holdfast.proto.messages.rank import RetentionDecision, SnapshotReport
from holdfast.runtime.protect.snapshot.quiet_steps import needs_decision

HOLDS = SnapshotReport(1, 33, frozenset({16, 32}), every=32)
KEEP = RetentionDecision(1, 33, frozenset({32}), sealed=32, every=32)


@pytest.mark.parametrize(
    ("holds", "keep", "submitted", "needed"),
    [
        pytest.param({}, {}, 32, False, id="no news"),
        pytest.param({}, {"due": 100}, 32, False, id="a later checkpoint"),
        pytest.param({}, {"placement": 1, "protected": 32}, 32, False, id="complete parity"),
        pytest.param({"every": 64}, {}, 32, True, id="another interval"),
        pytest.param({"due": 36}, {}, 32, True, id="a new checkpoint"),
        pytest.param({"steps": frozenset()}, {}, 32, True, id="lost buffers"),
        pytest.param({}, {"awaited": 34}, 32, True, id="another rank has news"),
        pytest.param({}, {}, 34, True, id="a skipped snapshot"),
        pytest.param({}, {"sealed": 16}, 32, True, id="another rank lacks the snapshot"),
        pytest.param({}, {"placement": 1}, 32, True, id="no parity yet"),
        pytest.param({}, {"steps": frozenset({16, 32})}, 32, True, id="no free buffer"),
        pytest.param({}, {"due": 32}, 32, True, id="the saver is copying"),
    ],
)
def test_a_rank_reports_unless_everything_is_settled(holds, keep, submitted, needed):
    assert needs_decision(replace(HOLDS, **{"step": 35, **holds}), HOLDS, replace(KEEP, **keep), submitted) == needed
