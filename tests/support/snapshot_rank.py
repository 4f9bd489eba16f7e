"""A minimal rank that writes real snapshots."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import torch

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.runtime.base.device.backend import CpuDevice
from holdfast.runtime.base.rank.config import Identity
from holdfast.runtime.base.recovery.memory import Memory
from holdfast.runtime.base.snapshot.writer import Snapshots
from holdfast.runtime.base.state.owner import Entry, StateOwner
from holdfast.runtime.trainer.retention import BarrierRetention

from support.protected import JOB, TOKEN, Host
from support.threaded_job import FakeSession


class Counting(CpuDevice):
    """Counts the bytes that it copies."""

    copied = 0

    def copy_to_host(self, destinations: Any, sources: Any, mark: Any) -> None:
        self.copied += sum(source.nbytes for source in sources)
        super().copy_to_host(destinations, sources, mark)


class Rank(StateOwner):
    """A trained weight and a frozen one, with its snapshots."""

    step = 0
    plan_digest = b"plan".ljust(32)

    def __init__(
        self, host: Host, frozen: torch.Tensor, rank: int = 0, ranks: int = 1, device: Any = None, **identity: Any
    ) -> None:
        self.tensors = {"trained": torch.zeros(10), "frozen": frozen}
        self.loaded: list[Any] = []
        self._ranks = ranks
        own = Identity(rank, rank, ranks, 0, JOB, TOKEN, "", host.manager_socket, "", snapshots=True)
        self.session: Any = FakeSession(replace(own, **identity))
        self.device = device or Counting()
        self.snapshots = Snapshots(self, self.session, self.device, every=1)
        self.snapshots.arenas.reserve()
        self.retention = BarrierRetention(self.snapshots, self.session, CpuDevice().device)

    def peers(self) -> tuple[int, ...]:
        return tuple(range(self._ranks))

    def entries(self) -> list[Entry]:
        return [Entry(name, "weight", tensor, frozen=name == "frozen") for name, tensor in self.tensors.items()]

    def metadata(self) -> dict[str, Any]:
        return {"seed": torch.ones(4)}

    def load(self, step: int, tensors: Mapping[tuple[str, str], torch.Tensor], metadata: Any) -> None:
        self.loaded.append(metadata)
        for name, tensor in self.tensors.items():
            tensor.copy_(tensors[name, "weight"])
        self.step = step

    def forget(self) -> None:
        self.step = NO_STEP

    def train(self, steps: int = 1) -> int:
        """Snapshot that many steps. Returns the bytes that the last one copied."""
        for _ in range(steps):
            self.step, self.device.copied = self.step + 1, 0
            self.tensors["trained"].fill_(self.step)
            self.retention.begin(self.step)
            self.snapshots.wait_before_update()
        return self.device.copied

    def restore(self, step: int) -> None:
        ranks = tuple(Participant(rank, 1, 0, Source("snapshot")) for rank in range(self._ranks))
        Memory(self, self.snapshots, self.session).restore(Form(2, ranks, step))
