"""What the agents of several hosts settle each time torchrun's rendezvous starts their ranks.

    rendezvous ──▶ same_hosts()? if not, every host begins its services anew ──▶ begin(): one checkpoint for all
               ──▶ ranks run ──▶ mirror(): each host copies another's checkpoints

Only scripts without protected state come here more than once. Not here: the copies (memory_mirror.py).
"""

from __future__ import annotations

import contextlib
import itertools
import json
from typing import Any

from torch.distributed.distributed_c10d import PrefixStore
from torch.distributed.elastic.agent.server.api import WorkerGroup
from torch.distributed.elastic.utils.store import synchronize

from holdfast.ckpt.ipc.rpc import Key

from .host import HostServices
from .memory_dir.mirror import MemoryMirror
from .services.checkpoint_options import LATEST


class Restarts:
    """Torch's main thread only."""

    def __init__(self) -> None:
        self.store: Any = None
        """Of this start alone."""
        self._number, self._hosts = 0, 1
        self._gathers = itertools.count()
        self._goes_on = False
        self._mirror: MemoryMirror | None = None

    def same_hosts(self, group: WorkerGroup, host: HostServices | None, resume: str) -> bool:
        """Whether the job has the hosts that it had, with the same numbers. `resume`: the option. Collective."""
        self._number, self._hosts = int(group.group_rank or 0), int(group.group_world_size or 1)
        shared: Any = group.store  # a static rendezvous gives all starts the same keys
        self.store = PrefixStore(f"holdfast/{(shared.add('holdfast/arrived', 1) - 1) // self._hosts}", shared)
        self._gathers = itertools.count()
        stays = host is not None and (host.site.index, host.site.hosts) == (self._number, self._hosts)
        told = self._gather((stays, host is not None or resume == LATEST))
        self._goes_on = any(goes_on for _, goes_on in told)
        same = all(stays for stays, _ in told)
        if not same:
            self.close()
        return same

    def begin(self, host: HostServices) -> None:
        """Give the ranks of all hosts the same checkpoint in HOLDFAST_MEMORY. Collective. Raises JobFailed."""
        if host.site.hosts == 1 and host.run.memory is None:
            return
        if host.memory is not None:
            self._mirror = self._mirror or MemoryMirror(host.memory, Key(host.job, host.token), host.site.address)
        if self._goes_on and all(self._gather(self._mirror is not None)) and self._mirror is not None:
            self._mirror.agree(self._number, self._gather)
            host.run.memory = None
        if self._mirror is not None:
            self.store.set(f"mirror {self._number}", self._mirror.address)

    def mirror(self) -> None:
        """Begin to mirror the host before this one, once it has said where it listens."""
        if self._mirror is not None and self._hosts > 1 and not self._mirror.follows:
            writer = (self._number - 1) % self._hosts
            with contextlib.suppress(RuntimeError):  # the store has gone with its host: torch reports that
                if self.store.check([f"mirror {writer}"]):
                    self._mirror.follow(writer, self.store.get(f"mirror {writer}").decode())

    def close(self) -> None:
        """No restart follows with these hosts."""
        if self._mirror is not None:
            self._mirror.close()
        self._mirror = None

    def _gather(self, value: Any) -> list[Any]:
        key = f"gather {next(self._gathers)}/"
        return list(
            map(json.loads, synchronize(self.store, json.dumps(value).encode(), self._number, self._hosts, key))
        )
