"""Measures a collective between each host and both of its neighbours, so that a slow host differs from its partners."""

import json
import os
import sys
from functools import partial
from pathlib import Path

from holdfast.proto import env
from holdfast.proto.log import without_secrets
from holdfast.proto.net.address import join

from ..agent.rendezvous.loopback import bound_store
from .jobs import run_to_end
from .machine import is_busy
from .peers import Peers
from .verdicts import Result


def rounds(count: int) -> list[dict[int, int]]:
    """Each host's partner in each round. Together the pairs form a ring, and no host is in two pairs of a round."""
    pairs = [[(first, first + 1) for first in range(start, count - 1, 2)] for start in (0, 1)]
    if count % 2:
        pairs.append([])
    if count > 2:
        pairs[-1].append((0, count - 1))
    return [dict(some) | {second: first for first, second in some} for some in pairs if some]


def measure(peers: Peers, folder: Path, timeout_s: float) -> list[Result]:
    """Return each host's results under "pairs". Other processes measure them, because NCCL may hang."""
    address = os.environ[env.ADDRESS]
    out = folder / "pair.json"
    busy = is_busy()
    pairs: list[Result] = []

    def with_partner(partner: int | None, stores: list[Result]) -> None:
        if partner is None:
            return
        place = str(int(peers.index > partner)), stores[min(partner, peers.index)]["endpoint"], address
        command = [sys.executable, "-m", "holdfast.runtime.trainer.comm.pair_rate", *place, str(out)]
        failed = run_to_end(f"an all-reduce with host {partner}", command, folder / "pair", timeout_s)
        result = without_secrets(failed) | {"gb_per_s": 0.0} if failed else json.loads(out.read_text())
        pairs.append({"partner": partner, **result})

    for partners in rounds(peers.count):
        store = bound_store(address, 0, is_master=True, wait_for_workers=False)
        stores = peers.gather(partial(dict, endpoint=join(address, store.port)))
        hosts = peers.gather(partial(with_partner, partners.get(peers.index), stores))
        if any("error" in host for host in hosts):
            return hosts
    return peers.gather(lambda: {"pairs": pairs, "busy": busy})
