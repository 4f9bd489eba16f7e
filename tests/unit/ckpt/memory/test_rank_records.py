"""The snapshot manager retains the newest records of a rank, and receives an unchanged part only once."""

import pytest

from holdfast.ckpt.memory.records import PART_BYTES, RETAINED, Label, RankLocalState, RecordClient
from holdfast.proto.errors import SnapshotIncomplete

from support.protected import JOB, TOKEN

pytestmark = pytest.mark.job


def test_records_outlive_their_writer_and_share_their_unchanged_parts(host):
    hello = {"job": JOB, "token": TOKEN, "role": "rank", "trainer": 1}
    labels = [Label(3, 1, step, "process", 0, -1, 7) for step in range(9)]
    with RecordClient(host.manager_socket, **hello) as writer:
        for label in labels:
            history = b"not sent again" if label.step else bytes(PART_BYTES)
            writer.write(RankLocalState(label, {"history": history, f"body {label.step}": bytes([label.step])}))
        assert (writer.labels(1), writer.labels(2)) == (labels[-RETAINED:], [])
    with RecordClient(host.manager_socket, **hello) as reader:
        assert reader.read(labels[7]).parts == {"history": bytes(PART_BYTES), "body 7": b"\x07"}
        with pytest.raises(SnapshotIncomplete):
            reader.read(labels[0])
