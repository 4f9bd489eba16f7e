"""What the agents of a job agree on each time torchrun's rendezvous starts their ranks.

    rendezvous ──▶ same_hosts()? If not, every host restarts its services ──▶ begin(): one checkpoint for all hosts
               ──▶ ranks run ──▶ mirror(): each host copies the checkpoints of another (memory_dir/mirror.py)

Only scripts without protected state go through this more than once.
"""

from __future__ import annotations

import contextlib
import itertools
import json
from typing import Any

from torch.distributed.distributed_c10d import PrefixStore
from torch.distributed.elastic.agent.server.api import WorkerGroup
from torch.distributed.elastic.utils.store import synchronize

from holdfast.ckpt.ipc.handshake import Key
from holdfast.proto.errors import JobFailed

from .host import HostServices
from .memory_dir.mirror import MemoryMirror
from .rendezvous.admission import seal, unseal
from .services.checkpoint_options import LATEST


class Restarts:
    """This host's side of the agreement. Only torch's main thread uses it."""

    def __init__(self) -> None:
        self.store: Any = None
        """The rendezvous store, with a key prefix that is unique to this start."""
        self._number, self._hosts = 0, 1
        self._gathers = itertools.count()
        self._resumes = False
        self._token = ""
        self._mirror: MemoryMirror | None = None

    def same_hosts(self, group: WorkerGroup, host: HostServices | None, resume: str) -> bool:
        """Whether the job has the same hosts as before, with the same numbers. Collective. `resume` is --resume."""
        self._number, self._hosts = int(group.group_rank or 0), int(group.group_world_size or 1)
        shared: Any = group.store  # a static rendezvous uses the same keys for every start
        self.store = PrefixStore(f"holdfast/{(shared.add('holdfast/arrived', 1) - 1) // self._hosts}", shared)
        self._gathers = itertools.count()
        stays = host is not None and (host.site.index, host.site.hosts) == (self._number, self._hosts)
        answers = self.gather((stays, host is not None or resume == LATEST))
        self._resumes = any(resumes for _, resumes in answers)
        same = all(stays for stays, _ in answers)
        if not same:
            self.close()
        return same

    def begin(self, host: HostServices) -> None:
        """Give the ranks of all hosts the same checkpoint in HOLDFAST_MEMORY. Collective. Raises JobFailed."""
        if host.site.hosts == 1 and host.run.memory is None:
            return
        self._token = host.token
        if host.memory is not None:
            self._mirror = self._mirror or MemoryMirror(host.memory, Key(host.job, host.token), host.site.address)
        if self._resumes and all(self.gather(self._mirror is not None)) and self._mirror is not None:
            self._mirror.agree(self._number, self._gather_sealed)
            host.run.memory = None
        if self._mirror is not None:
            self.store.set(f"mirror {self._number}", seal(self._token, "mirror", self._mirror.address))

    def mirror(self) -> None:
        """Start mirroring the previous host in the ring, once it has published its address."""
        if self._mirror is not None and self._hosts > 1 and not self._mirror.follows:
            writer = (self._number - 1) % self._hosts
            with contextlib.suppress(RuntimeError):  # the store's host is lost, which torch reports
                if self.store.check([f"mirror {writer}"]):
                    self._mirror.follow(writer, self._verified(self.store.get(f"mirror {writer}")))

    def close(self) -> None:
        """Stop mirroring, because this set of hosts will not restart again."""
        if self._mirror is not None:
            self._mirror.close()
        self._mirror = None

    def gather(self, value: Any) -> list[Any]:
        """The values of all hosts, in their order. Collective. Anyone who reaches the store can forge them."""
        key = f"gather {next(self._gathers)}/"
        return list(
            map(json.loads, synchronize(self.store, json.dumps(value).encode(), self._number, self._hosts, key))
        )

    def _gather_sealed(self, value: Any) -> list[Any]:
        return [self._verified(text) for text in self.gather(seal(self._token, "mirror", value))]

    def _verified(self, text: str | bytes) -> Any:
        value, genuine = unseal(self._token, "mirror", text)
        if not genuine:
            raise JobFailed("the rendezvous store holds a value that no host of this job wrote")
        return value
