"""Rebuilds the snapshots of a lost host's ranks on their new hosts, while the new processes still run their setup.

    Replacements ─▶ predict the resume step ─▶ fill a buffer ─▶ wait ─┬─ a rank needs that step ─▶ seal
                                                                      └─ another step, or none ──▶ give up

The coordinator decides the step only after the setup, from the ranks' reports. Other hosts that need the same snapshot
wait for its new host and copy it, so that it is decoded once. Invariants:

- A buffer stays FILLING until a rank needs it, so a prediction changes no report and no decision.
- No complete snapshot is overwritten. Nothing is written after end(), which a rank calls before its first snapshot.
"""

import logging
import math
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.proto.errors import HoldfastError
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.replacements import Replacements

from ..ipc.rpc import Call
from .client import Rebuilt
from .peers import LOST
from .rebuild import RebuildTurns, SlotRebuild
from .store import ParityStore
from .stripe_reader import Sources
from .survey import Survey, ask_hosts, recoverable

log = logging.getLogger("holdfast.protect")

_POLL_S: Final = 0.05
Opener = Callable[[int, int, int], AbstractContextManager[SlotRebuild]]
"""Prepares the rebuild of a slot, step and partition."""


@dataclass(slots=True)
class _Early:
    """One rebuild that no rank of this host has requested."""

    wanted: tuple[int, int]
    """The step and the partition."""
    decided: threading.Event = field(default_factory=threading.Event)
    """Set when a rank needs it, or when it is given up."""
    ended: threading.Event = field(default_factory=threading.Event)
    is_given_up: bool = False
    rebuild: SlotRebuild | None = None
    result: Rebuilt | None = None

    def is_mispredicted(self, wanted: tuple[int, int]) -> bool:
        return wanted != self.wanted and not self.decided.is_set()

    def give_up(self) -> None:
        self.is_given_up = True
        if (rebuild := self.rebuild) is not None:
            rebuild.give_up()
        self.decided.set()


class EarlyRebuilds:
    """The early rebuilds of one parity service. Thread-safe."""

    def __init__(self, sources: Sources, store: ParityStore, turns: RebuildTurns, opener: Opener) -> None:
        self._sources = sources
        self._store = store
        self._turns = turns
        self._open = opener
        self._lock = threading.Lock()
        self._order = Replacements()
        self._early: dict[int, _Early] = {}
        self._closed: dict[int, float] = {}
        """Slot -> the last generation for which none may start."""

    def follow(self, order: Replacements) -> None:
        """Start the rebuilds that the coordinator expects this host to need."""
        me = self._sources.me()
        with self._lock:
            if order == self._order:
                return
            self._order = order
            for slot in [slot for slot in self._early if order.hosts.get(slot) != me]:
                self._early[slot].give_up()
        if slots := [slot for slot in order.decoded if order.hosts.get(slot) == me]:
            threading.Thread(target=self._predict, args=(order, slots), name="predict", daemon=True).start()

    def take(self, rebuild: SlotRebuild) -> Rebuilt | None:
        """Return the result of an early rebuild for a request of this host, if there is one. Raises SnapshotError."""
        with self._lock:
            self._closed[rebuild.slot] = max(self._closed.get(rebuild.slot, -1), self._order.generation)
            early = self._early.get(rebuild.slot)
            if early is None:
                return None
            if early.wanted != (rebuild.step, rebuild.partition):
                early.give_up()
            early.decided.set()
        while not early.ended.wait(_POLL_S):
            rebuild.check_deadline()
        with self._lock:
            result, early.result = early.result, None
        return None if early.is_given_up else result

    def end(self, slot: int) -> None:
        """Return once nothing writes to the buffers of a slot whose rank is about to train here."""
        with self._lock:
            self._closed[slot] = math.inf
            if (early := self._early.get(slot)) is None:
                return
            early.give_up()
        early.ended.wait()

    def await_new_host(self, rebuild: SlotRebuild) -> bool:
        """Wait while the slot's new host decodes the snapshot. Returns False unless another host has answered."""
        request = {"op": "claim", "slot": rebuild.slot, "step": rebuild.step, "partition": rebuild.partition}
        me = self._sources.me()
        while (host := self._order.hosts.get(rebuild.slot, me)) != me:
            try:
                with self._sources.peers.channel(host) as channel:
                    if channel.ask(request)[0].get("coming") is not True:
                        return True
            except LOST:
                break
            rebuild.check_deadline()
            time.sleep(_POLL_S)
        return False

    def claim(self, call: Call) -> dict[str, Any]:
        """Serve await_new_host() of another host, whose rank needs the snapshot and so knows the step."""
        slot, step = call.integer("slot"), call.integer("step")
        wanted = step, call.integer("partition")
        with self._lock:
            if self._order.hosts.get(slot) != self._sources.me():
                return {"coming": False}
            early = self._early.get(slot)
            if early is None or early.is_mispredicted(wanted):
                early = self._start(slot, wanted)
            if early is not None and early.wanted == wanted and not early.ended.is_set():
                early.decided.set()
                return {"coming": True}
        return {"coming": self._turns.is_running(slot, step) or self._sources.local.is_behind(step)}

    def _predict(self, order: Replacements, slots: list[int]) -> None:
        me = self._sources.me()
        inventories = {me: self._sources.local.inventory(), **ask_hosts(self._sources, Survey(0, me))}
        covered, layouts = recoverable(self._sources, self._store, inventories)
        if not layouts:
            return
        step = covered.newest((slot.slot for slot in layouts[0].placement.slots), avoided=order.avoided_step)
        with self._lock:
            for slot in slots if step != NO_STEP and order == self._order else ():
                early = self._early.get(slot)
                if early is None or early.ended.is_set() or early.is_mispredicted((step, order.partition)):
                    self._start(slot, (step, order.partition))

    def _start(self, slot: int, wanted: tuple[int, int]) -> _Early | None:
        """Replace the slot's early rebuild, unless its rank has taken over. The caller holds the lock."""
        if self._closed.get(slot, -1) >= self._order.generation:
            return None
        before = self._early.get(slot)
        if before is not None:
            before.give_up()
        early = self._early[slot] = _Early(wanted)
        threading.Thread(target=self._run, args=(slot, early, before), name="early", daemon=True).start()
        return early

    def _run(self, slot: int, early: _Early, before: _Early | None) -> None:
        try:
            if before is not None:
                before.ended.wait()
            with self._open(slot, *early.wanted) as rebuild:
                early.rebuild = rebuild
                if early.is_given_up or any(info.slot == slot and info.whole for info in rebuild.client.list()):
                    return
                with self._turns.turn(rebuild):
                    early.result = rebuild.run(before_seal=early.decided.wait)
        except HoldfastError as error:
            log.info("slot %d step %d was not rebuilt early: %s", slot, early.wanted[0], error)
        finally:
            early.rebuild = None
            early.ended.set()
