"""A simulated machine: its power, its snapshot manager's memory, and its parity service (ckpt/parity)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from holdfast.ckpt.memory.arena import BUFFERS, SPARES
from holdfast.ckpt.parity.placement.redundancy import Placement
from holdfast.ckpt.parity.store import choose_buffer
from holdfast.launcher.messages import Topology
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import HeldParity
from holdfast.proto.recovery.durability import STEP_MAX

from .network import MS, Actor, S

if TYPE_CHECKING:
    from .services import Agent, Coordinator
    from .world import World

KEEP_NS = 2 * S
BUFFERS_PER_SLOT = len(BUFFERS) + len(SPARES)


@dataclass(frozen=True, slots=True)
class Parity:
    """A complete parity buffer: the parity service's `Kept`, and the snapshots that it was computed from."""

    buffer: int
    layout: Placement
    step: int
    chunks: tuple[tuple[int, int], ...]
    under: Mapping[int, int] = field(default_factory=dict)
    """Slot -> number of the partition under which the encoded snapshot was made."""

    @property
    def placement(self) -> int:
        return self.layout.number


class Machine(Actor):
    """What outlives an agent: power, a number for tests, and the memory of snapshot manager and parity service."""

    def __init__(self, world: World, number: int) -> None:
        super().__init__(world)
        self.number = number
        self.boot = 0
        self.copy_delay_ns = 0  # if set, how long each snapshot takes
        self.up = True
        self.agent: Agent | None = None
        self.coordinator: Coordinator | None = None
        self.clear()

    @property
    def address(self) -> str:
        """The address of its coordinator and its parity service, which changes with every boot."""
        return f"{self.number}:{self.boot}"

    @property
    def liveness_port(self) -> str:
        """The port that accepts connections as long as its agent runs."""
        return f"{self.address}:door"

    def clear(self) -> None:
        for slot, steps in getattr(self, "slots", {}).items():
            for buffer in range(len(steps)):
                self.put(slot, buffer, NO_STEP)
        self.slots: dict[int, list[int]] = {}
        self.under: dict[int, list[int]] = {}  # the partition under which each of these was snapshotted
        self.parity: list[Parity | None] = [None, None]
        self.placement: Placement | None = None
        self.me = -1  # its host number, as sent to its parity service
        self.told = -1
        self.hosts: Mapping[int, str] = {}  # host number -> address of its parity service
        self.keep = -1
        self.filling = self.pending = False
        self.filled_ns = 0
        self.spared = (-1, 0)

    # ---- snapshot manager

    def put(self, slot: int, buffer: int, step: int, under: int = 0) -> None:
        buffers = self.slots.setdefault(slot, [NO_STEP] * BUFFERS_PER_SLOT)
        before, buffers[buffer] = buffers[buffer], step
        self.under.setdefault(slot, [0] * BUFFERS_PER_SLOT)[buffer] = under
        holders = self.world.holders
        if before != NO_STEP and before not in buffers:
            holders[slot, before].discard(self)
        if step != NO_STEP:
            holders.setdefault((slot, step), set()).add(self)

    def has(self, slot: int, step: int, under: int) -> bool:
        return (step, under) in zip(self.slots.get(slot, ()), self.under.get(slot, ()), strict=True)

    def held(self) -> dict[int, dict[int, frozenset[int]]]:
        """Partition -> slot -> steps."""
        found: dict[int, dict[int, frozenset[int]]] = {}
        for slot, buffers in self.slots.items():
            for step, under in zip(buffers, self.under[slot], strict=True):
                if step != NO_STEP:
                    slots = found.setdefault(under, {})
                    slots[slot] = slots.get(slot, frozenset()) | {step}
        return found

    def held_parity(self) -> tuple[HeldParity, ...]:
        found: dict[tuple[int, int, int, int], frozenset[int]] = {}
        for kept in self.whole():
            under = set(kept.under.values())
            for stripe, index in kept.chunks if len(under) == 1 else ():
                key = (kept.placement, stripe, index, *under)
                found[key] = found.get(key, frozenset()) | {kept.step}
        return tuple(HeldParity(*key[:3], steps, key[3]) for key, steps in found.items())

    def whole(self) -> list[Parity]:
        return [kept for kept in self.parity if kept is not None]

    def has_parity(self, number: int, step: int) -> bool:
        return any((kept.placement, kept.step) == (number, step) for kept in self.whole())

    # ---- parity service (ckpt/parity)

    def topology(self, told: Topology) -> None:
        if told.number >= self.told:
            self.told, self.me, self.hosts = told.number, told.me, told.parity_services
            self.placement = self.world.layout(told.placement) if told.placement is not None else None
            self.world.poke()

    def page(self) -> tuple[int, int]:
        if self.placement is None:
            return 0, NO_STEP
        if not self.placement.parity_on(self.me):
            return self.placement.number, STEP_MAX
        return self.placement.number, self.protected()

    def progress(self) -> int:
        """A number that grows while its parity service stores blocks."""
        return self.world.now_ns if self.filling else self.filled_ns

    def protected(self) -> int:
        number = self.placement.number if self.placement is not None else -1
        return max((kept.step for kept in self.whole() if kept.placement == number), default=-1)

    def asked(self) -> dict[int, Machine]:
        """The machines that its parity service can reach now, by the host numbers that it has for them."""
        found = {number: self.world.machine_at(address) for number, address in self.hosts.items()}
        return {
            number: machine
            for number, machine in (found | {self.me: self}).items()
            if machine is self
            or (
                machine.agent is not None
                and machine.address == self.hosts[number]
                and self.world.answers(self, machine)
            )
        }

    def everywhere(self, number: int, step: int) -> bool:
        layout = self.placement
        if layout is None or layout.number != number:
            return False
        known = {host for host, machine in self.asked().items() if machine.has_parity(number, step)}
        return {host.host for host in layout.hosts if layout.parity_bytes(host.host)} <= known

    def turn(self) -> None:
        """Protect the newest step that every slot holds, if it is not protected yet."""
        self.pending = False
        placement = self.placement
        if self.agent is None or placement is None or self.filling or not placement.parity_on(self.me):
            return
        asked = self.asked()
        slots = [slot.slot for slot in placement.slots]
        homes = {slot.slot: asked[slot.host] for slot in placement.slots if slot.host in asked}
        step = self.world.common_step(homes) if len(homes) == len(slots) else -1
        if step < 0 or self.has_parity(placement.number, step):
            return
        if self._spare(step, homes):
            self.after(50 * MS, self.wake)
            return
        buffer = choose_buffer(self.whole(), self.keep, self.everywhere)
        self.parity[buffer], self.filling = None, True
        self.world.happens("encode", self)
        if any(kept.placement != placement.number for kept in self.whole()):
            self.world.happens("re-encode", self)  # old parity is needed until the new one is everywhere
        boot, me = self.boot, self.me

        def whole() -> None:
            if self.boot != boot or self.agent is None:
                return
            self.filling, self.filled_ns = False, self.world.now_ns
            there = [self, *self.asked().values()]
            under = {slot: found for slot in slots if (found := self.found(slot, step, there)) is not None}
            fits = all(self.world.size_of(slot, under.get(slot.slot, 0)) <= slot.nbytes for slot in placement.slots)
            if self.placement is placement and len(under) == len(slots) and fits:
                self.parity[buffer] = Parity(buffer, placement, step, placement.parity_on(me), under)
            self.world.poke()

        if steps := self.world.scenario.encode_steps:
            self.after(steps * self.world.step_ms * MS, whole)
        else:
            self.soon(whole, self.world.encode_ms * (1 + self.number * self.world.scenario.uneven))

    @staticmethod
    def found(slot: int, step: int, there: Iterable[Machine]) -> int | None:
        """The partition under which the first machine in `there` that has this snapshot made it."""
        for machine in there:
            for held, under in zip(machine.slots.get(slot, ()), machine.under.get(slot, ()), strict=True):
                if held == step:
                    return under
        return None

    def _spare(self, step: int, homes: Mapping[int, Machine]) -> bool:
        protected = self.protected()
        if self.keep < 0 or protected <= self.keep or step <= protected:
            return False
        if any(protected not in machine.slots[slot][:2] for slot, machine in homes.items()):
            return False
        if self.spared[0] != protected:
            self.spared = protected, self.world.now_ns + KEEP_NS
        return self.world.now_ns < self.spared[1]

    def wake(self) -> None:
        if not self.pending:
            self.pending = True
            self.soon(self.turn, 8.0)

    def can_rebuild(self, slot: int, step: int, under: int) -> bool:
        """Whether its parity service finds that slot, or enough shards of it, under the current host numbers."""
        asked = self.asked()
        if self.world.holds(slot, step, set(asked.values()), under):
            return True
        found = [kept for machine in asked.values() for kept in machine.whole() if kept.step == step]
        return any(self._decodes(slot, one, asked) for one in found if one.under.get(slot) == under)

    def _decodes(self, slot: int, one: Parity, asked: dict[int, Machine]) -> bool:
        same = one.placement, one.step, one.under
        parity = {
            host
            for host, machine in asked.items()
            if same in [(kept.placement, kept.step, kept.under) for kept in machine.whole()]
        }
        machines = set(asked.values())
        stripes = [stripe for stripe in one.layout.stripes if any(chunk.slot == slot for chunk in stripe.data)]
        return bool(stripes) and all(
            sum(self.world.holds(chunk.slot, one.step, machines, one.under[chunk.slot]) for chunk in stripe.data)
            + sum(host in parity for host in stripe.parity)
            >= len(stripe.data)
            for stripe in stripes
        )
