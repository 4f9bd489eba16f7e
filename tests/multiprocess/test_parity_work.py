"""What protectors encode: large stripes on several threads, but neither unchanged blocks nor spare buffers."""

import pytest

from holdfast.ckpt.memory.arena import SPARES

from support import protected
from support.protected import Cluster, cluster, wait_for

MIB = 1 << 20


def rebuild_and_check(made: Cluster, lost: list[int], step: int) -> None:
    for number in lost:
        made.hosts[number].kill()
    survivor = made.live()[0]
    for slot in lost:
        with survivor.client() as client:
            made.check(survivor, slot, client.rebuild(slot, step).index, step)


def test_parity_of_unchanged_leading_blocks_is_not_computed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    content = protected.content

    def frozen_first(seed: int, slot: int, step: int, nbytes: int) -> list[bytes]:
        return content(seed, slot, 0, nbytes)[:1] + content(seed, slot, step, nbytes)[1:]

    monkeypatch.setattr(protected, "content", frozen_first)
    with cluster({0: 12 * MIB, 1: 12 * MIB}, 2) as made:
        made.tell(made.place((1, 1)))
        encoded = []
        for step in (1, 2, 3):
            made.write(step)
            made.wait_protected(step)
            encoded.append(made.hosts[0].status()["counters"]["encoded_bytes"])
        assert encoded[2] - encoded[1] == encoded[0] - 4 * MIB
        rebuild_and_check(made, [1], 3)


def test_a_stripe_that_is_split_among_threads_rebuilds_from_the_row_that_was_pushed() -> None:
    with cluster({0: 33 * MIB}, 3) as made:
        made.tell(placement := made.place((1, 2)))
        made.write(1)
        made.wait_protected(1)
        made.hosts[placement.stripes[0].parity[0]].kill()
        rebuild_and_check(made, [0], 1)


def test_a_step_in_spares_is_not_encoded_but_can_be_copied_to_another_host() -> None:
    with cluster({0: MIB, 1: MIB}, 2) as made:
        made.tell(made.place((1, 1)))
        for slot, host in enumerate(made.hosts):
            assert host.writer is not None
            made.fill(host, slot, SPARES[0], 2)
            host.writer.copied(slot, SPARES[0], 2)
            wait_for(lambda host=host, slot=slot: host.states()[slot, SPARES[0]] == ("SEALED", 2), "not digested")
        made.write(1)
        made.wait_protected(1)
        assert [(host.status()["protected"], host.status()["newest"]) for host in made.hosts] == [(1, 1)] * 2
        with made.hosts[0].client() as client:
            made.check(made.hosts[0], 1, client.rebuild(1, 2).index, 2)
