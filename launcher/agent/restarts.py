"""What the agents of a job agree on each time torchrun's rendezvous starts their ranks.

If the job's hosts have changed, every host restarts its services.

Only scripts without protected state go through this more than once.
"""

import itertools
import json
from typing import Any

from torch.distributed.distributed_c10d import PrefixStore
from torch.distributed.elastic.agent.server.api import WorkerGroup
from torch.distributed.elastic.utils.store import synchronize

from .host import HostServices


class Restarts:
    """This host's side of the agreement. Only torch's main thread uses it."""

    def __init__(self) -> None:
        self.store: Any = None
        """The rendezvous store, with a key prefix that is unique to this start."""
        self._number = 0
        self._hosts = 1
        self._gathers = itertools.count()

    def same_hosts(self, group: WorkerGroup, host: HostServices | None) -> bool:
        """Whether the job has the same hosts as before, with the same numbers. Collective."""
        self._number = int(group.group_rank or 0)
        self._hosts = int(group.group_world_size or 1)
        shared: Any = group.store  # a static rendezvous uses the same keys for every start
        self.store = PrefixStore(f"holdfast/{(shared.add('holdfast/arrived', 1) - 1) // self._hosts}", shared)
        self._gathers = itertools.count()
        stays = host is not None and (host.site.index, host.site.hosts) == (self._number, self._hosts)
        return all(self.gather(stays))

    def gather(self, value: Any) -> list[Any]:
        """The values of all hosts, in their order. Collective. Anyone who reaches the store can forge them."""
        key = f"gather {next(self._gathers)}/"
        return list(
            map(json.loads, synchronize(self.store, json.dumps(value).encode(), self._number, self._hosts, key))
        )
