"""Times an all-reduce between two hosts, for `holdfast doctor`. NCCL uses the first GPU of each, and gloo the CPUs.

python -m holdfast.runtime.trainer.comm.pair_rate RANK ENDPOINT OWN_ADDRESS RESULT_FILE
"""

import json
import sys
import time
from pathlib import Path
from typing import Any, Final

import torch
import torch.distributed as dist

from holdfast.proto.net.address import split

from ...base.device.backend import choose_device
from .backends import backends_of

BLOCK_BYTES: Final = 32 << 20
REPETITIONS: Final = 5


def measure(store: dist.Store, rank: int, address: str) -> dict[str, Any]:
    """The rate of the fastest repetition, which other traffic has disturbed least. Each host sends the block once."""
    device = choose_device(None, 0).device
    backends = backends_of(dist.get_default_backend_for_device(device), address)
    backend = backends.create(store, rank, 2)
    block = torch.zeros(BLOCK_BYTES // 4, device=device)
    seconds = []
    for _ in range(REPETITIONS):
        began_s = time.perf_counter()
        backend.allreduce([block]).wait()
        block[0].item()
        seconds.append(time.perf_counter() - began_s)
    store.set(f"done/{rank}", "")
    store.wait([f"done/{1 - rank}"])
    backends.abort(backend)
    return {"gb_per_s": BLOCK_BYTES / min(seconds) / 1e9, "backend": backends.name}


if __name__ == "__main__":
    own_rank, endpoint, own_address, result_file = sys.argv[1:]
    Path(result_file).write_text(json.dumps(measure(dist.TCPStore(*split(endpoint)), int(own_rank), own_address)))
