"""Gradients are summed within a host before they cross the network."""

import json
from pathlib import Path

import pytest

from holdfast.benchmarks.testing.final_state import differences

from support import jobs
from support.hosts import Hosts, start_job
from support.scripts import crossing

pytestmark = [
    pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}"),
    pytest.mark.slow("eight ranks start"),
    pytest.mark.long,
]


@pytest.mark.parametrize("transport", ["sockets", "gloo"])
def test_zero3_sends_no_more_between_hosts_than_a_ring_and_keeps_the_bits_of_one_rank(transport, tmp_path):
    script = Path(crossing.__file__)
    options = ("--zero", "3", "--transport", transport, "--standbys", "0", "--host-lease", "60")
    with Hosts(2) as hosts:
        ended = start_job(hosts, script, nproc=4, options=options).wait(jobs.DEADLINE_S)
        assert ended.code == 0, ended.err
        assert differences(ended.state(), jobs.reference(tmp_path, script).state()) == []
        sent = [json.loads((ended.folder / "out" / f"sent-{rank}").read_text()) for rank in range(8)]
    crossed = sum(sent[rank][peer] for rank in range(8) for peer in range(8) if rank // 4 != peer // 4)
    gradients = 4 * crossing.LAYERS * crossing.WIDTH * (crossing.WIDTH + 1) * crossing.STEPS * crossing.ROUNDS
    ring = 2 * gradients * 7 / 8  # two of its links join the hosts
    print(f"{crossed / ring:.3f} of a ring's bytes")
    assert gradients <= crossed <= 1.2 * ring
