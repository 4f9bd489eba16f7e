"""The digests of an adapter's base model are those of the job's first start, under any later layout."""

import json
from types import SimpleNamespace

import torch

from holdfast.ckpt.saver.compose import _model_topics
from holdfast.ckpt.universal.chunks import digest
from holdfast.runtime.base.state.base_weights import with_digests, with_stored_digests
from holdfast.runtime.base.state.owner import Entry

TOPICS = json.dumps({"adapter": {"resized": []}})
WEIGHT = torch.arange(6.0)


def shard(start, stop):
    return with_digests(TOPICS, [Entry("w", "weight", WEIGHT[start:stop], whole=(2, 3), start=start, frozen=True)])


def test_a_checkpoint_has_the_digests_of_all_ranks_shards():
    shares = [SimpleNamespace(meta={"model_topics": topics}) for topics in (shard(0, 4), shard(4, 6))]
    expected = {"0:4": digest(WEIGHT[:4].numpy().tobytes()), "4:6": digest(WEIGHT[4:].numpy().tobytes())}
    assert _model_topics(shares)["adapter"]["digests"] == {"w": expected}


def test_a_restored_state_keeps_its_digests_and_one_without_them_gets_none():
    assert with_stored_digests(TOPICS, shard(0, 6)) == shard(0, 6)
    assert with_stored_digests(TOPICS, TOPICS) == ""


def test_a_model_without_an_adapter_is_not_read():
    assert with_digests("", iter(lambda: 1 / 0, None)) == ""
