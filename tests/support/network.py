"""Real endpoints of several ranks in one process, from generation to generation. No coordinator."""

from collections.abc import Callable

from holdfast.runtime.trainer.comm.communicator import Communicators
from holdfast.runtime.trainer.comm.endpoint import Endpoint
from holdfast.runtime.trainer.comm.group import Group


class Network:
    """Ranks on loopback."""

    def __init__(self, ranks: int, communicators: Callable[[int], Communicators] | None = None) -> None:
        self._communicators = communicators or (lambda rank: None)
        self.pools: dict[int, Communicators | None] = {}
        self.ends: dict[int, Endpoint] = {}
        self.groups: dict[int, Group] = {}
        self.generation = 0
        for rank in range(ranks):
            self.replace(rank)

    def replace(self, rank: int) -> None:
        """Another process has that rank; the one before ends."""
        if rank in self.ends:
            self.groups.pop(rank).close()
            self.ends[rank].close()
        self.ends[rank] = Endpoint("127.0.0.1", rank)
        self.ends[rank].listen()
        self.pools[rank] = self._communicators(rank)

    def form(self) -> list[Group]:
        """The next generation; each rank is told the addresses that are new to it."""
        self.generation += 1
        for group in self.groups.values():
            group.close()
        self.groups = {
            rank: Group(end, self.generation, links=self.ends, communicators=self.pools[rank])
            for rank, end in self.ends.items()
        }
        since = {rank: end.address_since or self.generation for rank, end in self.ends.items()}
        for rank, group in self.groups.items():
            new = {other: end.address for other, end in self.ends.items() if since[other] > self.ends[rank].last_form}
            group.form(sorted(self.ends), new)
        return list(self.groups.values())

    def close(self) -> None:
        """All end."""
        for group in self.groups.values():
            group.shut_down()
        for end in self.ends.values():
            end.close()
