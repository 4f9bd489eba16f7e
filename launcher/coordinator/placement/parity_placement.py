"""Decides which hosts store the parity of which snapshots, and which steps can be rebuilt from it. No I/O.

A new placement goes out with a Form, and redundancy is rebuilt while training continues. Invariant: a placement is
never changed, only followed by one with a higher number. Old placements are remembered until their parity is no longer
needed.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from itertools import groupby
from typing import Final

from holdfast.ckpt.parity.placement.place import decodable, place, survivable
from holdfast.ckpt.parity.placement.redundancy import NONE, SHARDS_MAX, HostInfo, Placement, Redundancy, SlotInfo
from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.agent import Announce
from holdfast.proto.messages.rank import Committed, HeldParity, Join
from holdfast.proto.messages.replacements import Replacements
from holdfast.proto.planning.plan import Partition
from holdfast.proto.recovery.fallback import stages
from holdfast.proto.recovery.resume_step import Impossible, united

from ...messages import ClusterState, placement_of
from ..state.actions import Action, Record
from ..state.hosts import HostBook
from ..state.join_checks import why_lost
from ..state.membership import Membership, State
from ..state.status import redundancy_row
from .protection_monitor import ProtectionMonitor
from .repartition import Division, Partitioner

PLACEMENTS_KEPT: Final = 4
REBUILDS_TRIED: Final = 8
"""How many consecutive generations may fail to rebuild the same step. Reported shards may still be unreachable."""


class ParityPlacements:
    """The job's placements of parity, and the newest step that they protect."""

    def __init__(self, membership: Membership, book: HostBook, partitioner: Partitioner, redundancy: str) -> None:
        self._membership, self._book, self._partitioner = membership, book, partitioner
        self._redundancy = redundancy
        self.current: Placement | None = None
        self.number = 0
        """The placement number that ranks are given; 0 means no parity."""
        self.recent: list[Placement] = []
        self.protected = (-1, -1)
        """The placement and the newest step whose parity is complete on all hosts."""
        self.fallback_step = NO_STEP
        """See Form."""
        self.was_protected = False
        self.is_deferred = False
        """Whether parity can only be placed in the next generation."""
        self._rebuilding = (-1, 0)  # a step, and how many consecutive generations have tried to rebuild it
        self.monitor = ProtectionMonitor()
        self._last_warning = ""

    def take_over(self, cluster: ClusterState) -> None:
        """Continue with the previous coordinator's placements."""
        self.recent = [placement_of(message) for message in cluster.placements]
        self._use(self.recent[-1] if self.recent else None)
        if self.current is not None and self.current.number < self._partitioner.now.number:  # both are generations
            self._use(None)
            self.is_deferred = cluster.policy.owns_step and len({*cluster.members.values()}) > 1
        elif cluster.lacks_parity:  # The ranks would retain their snapshots for parity that nothing computes.
            self._use(None)

    def is_expected(self) -> bool:
        """Whether the job has a placement, or will have one in its next generation."""
        return self.current is not None or (self.is_deferred and bool(self.recent))

    def is_complete(self) -> bool:
        """Whether the ranks have reported a protected step under the current placement."""
        return self.protected[0] == self.number

    def known_on(self, index: int) -> tuple[HeldParity, ...]:
        """The parity that a host must have, given the newest protected step."""
        if self.current is None or not self.is_complete():
            return ()
        steps = frozenset({self.protected[1]})
        partition = self._partitioner.now.number
        return tuple(HeldParity(self.number, *chunk, steps, partition) for chunk in self.current.parity_on(index))

    def begin_trainer(self) -> None:
        """Forget all parity: the next trainer reuses the step numbers for different states."""
        self.current, self.recent = None, []
        self.protected, self._rebuilding = (-1, -1), (-1, 0)
        self.monitor.restart()

    # ---- placing ------------------------------------------------------------------------------------

    def on_formed(self, joins: Mapping[int, Join], partition: Partition, present: int) -> list[Action]:
        """Place parity for a new generation. `present` is the number of ranks that are not absent."""
        membership = self._membership
        host_of = {rank: membership.ranks[rank].host for rank in joins}
        # A rank learns the size of its snapshots only when it has its new layers, so parity follows a generation later.
        if membership.policy.owns_step and any(one.partitions[-1].number != partition.number for one in joins.values()):
            if partition.number == membership.generation:
                self._use(None)
            self.is_deferred = self.current is None and len({*host_of.values()}) > 1
            if self.current is None or {slot.slot for slot in self.current.slots} != joins.keys():
                return []
            # The partition is the same, and so are the sizes. A new process may be on another host, though.
            slots = tuple(replace(slot, host=host_of[slot.slot]) for slot in self.current.slots)
            stage_of = {rank: index for index, stage in enumerate(partition.stages) for rank in stage.ranks}
            return self._place(joins, slots, stage_of if stage_of and _has_stages(joins) else None)
        self.is_deferred = False
        return self._place(joins, _snapshots(joins, host_of), _stages_of(joins)) if len(joins) >= present else []

    def _place(
        self, joins: Mapping[int, Join], slots: tuple[SlotInfo, ...], stage_of: dict[int, int] | None
    ) -> list[Action]:
        """Make a new placement if the hosts or the snapshot sizes differ from those of the current one."""
        indices = sorted({slot.host for slot in slots})
        redundancy = fitting(self._redundancy, len(indices), next(iter(joins.values())).of_trainer.recovery)
        if redundancy.m == 0 or not all(slot.nbytes for slot in slots):
            self._use(None)
            return []
        hosts = tuple(HostInfo(index, self._book.all[index].domain or f"host-{index}") for index in indices)
        if self.current is not None and (self.current.slots, self.current.hosts) == (slots, hosts):
            return []
        placement = place(slots, hosts, redundancy, self._membership.generation, stages=stage_of)
        self._use(placement)
        self.recent = [*self.recent, placement][-PLACEMENTS_KEPT:]
        event = {"placement": placement.number, "k": placement.k, "m": placement.m, "stripes": len(placement.stripes)}
        actions: list[Action] = [Record({"event": "placement", **event, "warnings": list(placement.warnings)})]
        warning = "; ".join(placement.warnings)
        if warning and warning != self._last_warning:
            actions.append(Announce(f"warning: {warning}"))
            self._last_warning = warning
        return actions

    def choose_fallback(self, joins: Mapping[int, Join], partition: int, resume_step: int) -> None:
        """Choose the step with the most shards left. Parity services retain the older of two, so that wins a tie."""
        hosts = {self._membership.ranks[rank].host: joined for rank, joined in joins.items()}.values()
        chunks = [one for joined in hosts for one in joined.parity if one.partition == partition]
        parity = Counter((step, one.placement) for one in chunks for step in one.steps if step <= resume_step)
        data = Counter(step for rank, joined in joins.items() for step in joined.under(partition).get(rank, ()))
        best = min(((-data[step], -count, step) for (step, _), count in parity.items()), default=(NO_STEP,))
        self.fallback_step = best[-1] if self.number else NO_STEP

    def _use(self, placement: Placement | None) -> None:
        self.current, self.number = placement, placement.number if placement is not None else 0

    # ---- rebuilding ---------------------------------------------------------------------------------

    def _shards(
        self, joins: Mapping[int, Join], partition: int
    ) -> tuple[Mapping[int, frozenset[int]], dict[int, dict[tuple[int, int], frozenset[int]]]]:
        """The steps that the hosts hold of each slot, and of each placement's parity chunks."""
        parity: dict[int, dict[tuple[int, int], frozenset[int]]] = {}
        reporting = {self._membership.ranks[rank].host for rank in joins}
        others = [host for index, host in self._book.live().items() if host.answers and index not in reporting]
        left = [one.held for host in others for one in host.held if one.partition == partition]
        data = united([*left, *(joined.under(partition) for joined in joins.values())])
        reports = [*(joined.parity for joined in joins.values()), *(host.parity for host in others)]
        for chunks, _ in groupby(reports):  # a host's ranks mostly report the same
            for chunk in [one for one in chunks if one.partition == partition]:
                held, where = parity.setdefault(chunk.placement, {}), (chunk.stripe, chunk.index)
                held[where] = held.get(where, frozenset()) | chunk.steps
        return data, parity

    def complete_steps(self, joins: Mapping[int, Join]) -> dict[int, set[int]]:
        """Partition -> the steps of which every snapshot and every parity chunk exists, if there are any."""
        found: dict[int, set[int]] = {}
        for partition in self._partitioner.known:
            data, parity = self._shards(joins, partition)
            for placement in (one for one in self.recent if one.number in parity):
                chunks = [(stripe.number, index) for stripe in placement.stripes for index in range(len(stripe.parity))]
                shards = [data.get(slot.slot, frozenset()) for slot in placement.slots]
                shards += [parity[placement.number].get(chunk, frozenset()) for chunk in chunks]
                if steps := frozenset.intersection(*shards):
                    found.setdefault(partition, set()).update(steps)
        return found

    def reachable(self, joins: Mapping[int, Join], partition: int) -> dict[int, frozenset[int]]:
        """Slot -> the steps, snapshotted under `partition`, that some host holds or that can be decoded."""
        ranks = self._membership.ranks
        data, parity = self._shards(joins, partition)
        found = dict(data)
        is_current = partition == self._partitioner.now.number
        if is_current and self.current is not None and any(record.finished for record in ranks.values()):
            # Hosts whose ranks have finished report nothing, but no rank finishes before the last step is protected.
            until = max(joined.until for joined in joins.values())
            found |= {rank: found.get(rank, frozenset()) | {until} for rank in ranks}
        for placement in self.recent:
            for slot, steps in decodable(placement, data, parity.get(placement.number, {})).items():
                found[slot] = found.get(slot, frozenset()) | steps
        return found

    def replacements(self, placement: Placement | None, avoided_step: int) -> Replacements | None:
        """The new hosts of the ranks whose snapshots under `placement` are lost, until their generation is formed."""
        membership = self._membership
        live = self._book.live()
        if placement is None or membership.state is not State.FORMING:
            return None
        hosts = {slot.slot: membership.ranks[slot.slot].host for slot in placement.slots if slot.host not in live}
        hosts = {rank: host for rank, host in hosts.items() if host in live}
        if not hosts:
            return None
        replicas = {(slot.replicas, slot.host) for slot in placement.slots if slot.replicas >= 0 and slot.host in live}
        moved = [slot for slot in placement.slots if slot.slot in hosts]
        if membership.policy.owns_step:  # A Trainer copies the state of a living replica.
            surviving = {group for group, _ in replicas}
            decoded = [slot.slot for slot in moved if slot.replicas not in surviving]
        else:  # A script's replica on the same host may be writing the lost share of its last step into those buffers.
            decoded = [slot.slot for slot in moved if (slot.replicas, hosts[slot.slot]) not in replicas]
        return Replacements(membership.generation, hosts, tuple(decoded), self._partitioner.now.number, avoided_step)

    def limit_rebuilds(self, division: Division) -> Division:
        """Count an attempt to rebuild a step from parity, and turn it into Impossible after too many."""
        decision = division.decision
        if isinstance(decision, Impossible):
            return division
        rebuilt = tuple(rank for rank, source in sorted(decision.sources.items()) if source.kind == "parity")
        before, tries = self._rebuilding
        self._rebuilding = (decision.step, tries + 1 if before == decision.step else 1) if rebuilt else (-1, 0)
        if self._rebuilding[1] <= REBUILDS_TRIED:
            return division
        return replace(division, decision=Impossible(decision.step, rebuilt))

    def why_lost(self, decision: Impossible) -> str:
        """One line that explains why the job has nothing to resume from."""
        if self.current is None or decision.why:
            return why_lost(decision)
        lost = self._book.failed_names()
        ranks = ", ".join(map(str, decision.missing))
        # The current placement may have been made after the first loss, and may never have had parity.
        used = next((one for one in self.recent if one.number == self.protected[0]), self.current)
        return (
            f"the state of rank {ranks} after step {decision.newest} is lost: {len(lost)} hosts were lost "
            f"({', '.join(lost)}) and redundancy rs:{used.k}+{used.m} tolerates "
            f"{used.m} at a time; there is no live copy or snapshot, and too few parity shards remain"
        )

    # ---- reports from ranks -------------------------------------------------------------------------

    def on_protected(self, placement: int, step: int) -> list[Action]:
        """Record that all hosts have protected `step` under `placement`. Placement 0 means that protection is gone."""
        if placement == 0:
            self.protected = (-1, -1)
        if self.current is None or placement != self.current.number or step <= self.protected[1]:
            return []
        first = self.protected[0] != placement
        self.protected, self.was_protected = (placement, step), True
        if not first:
            return []
        tolerated = min(survivable(self.current, ()).values(), default=0)  # less than m if a host has two shards
        return [Record({"event": "protected", "placement": placement, "step": step, "losses_tolerated": tolerated})]

    def on_progress(self, now_ns: int, report: Committed) -> list[Action]:
        """On a report of rank 0, warn if protection has lagged for long, and report when it has caught up."""
        if report.generation != self._membership.generation:
            return []
        if not self.recent:
            return self.monitor.observe(now_ns, report, None)
        return self.monitor.observe(now_ns, report, self.recent[-1], alone=self.current is None)

    def status(self) -> dict[str, object] | None:
        """The redundancy section of `holdfast status`."""
        lost = [index for index, host in self._book.all.items() if host.lost]
        return redundancy_row(self.current, self.protected, lost, self.monitor.warning)


def fitting(text: str, hosts: int, mode: str = "exact") -> Redundancy:
    """The requested redundancy, reduced to what `hosts` hosts can provide. After losses, some is better than none.

    With recovery mode "stale", `auto` becomes a mirror where it would tolerate only one loss anyway. The mirror is on a
    host without an adjacent stage, so any hosts may be lost except both of a pair.
    """
    if text.startswith("rs:"):
        return Redundancy.parse(text, SHARDS_MAX).fitted(hosts)
    found = Redundancy.parse(text, hosts) if hosts > 1 else NONE
    return Redundancy(1, 1) if text == "auto" and mode == "stale" and found.m == 1 else found


def _snapshots(joins: Mapping[int, Join], host_of: Mapping[int, int]) -> tuple[SlotInfo, ...]:
    """The host, the size and the replica group of each rank's snapshot."""
    peers = {rank: joined.peers for rank, joined in joins.items()}
    return tuple(
        SlotInfo(rank, host_of[rank], joined.image_bytes, min(peers[rank]) if len(peers[rank]) > 1 else -1)
        for rank, joined in sorted(joins.items())
    )


def _has_stages(joins: Mapping[int, Join]) -> bool:
    """False if only exact recovery is allowed, for which adjacent stages do not matter."""
    return all(joined.of_trainer.layers for joined in joins.values())


def _stages_of(joins: Mapping[int, Join]) -> dict[int, int] | None:
    """Rank -> stage, if that matters."""
    return stages([joined for _, joined in sorted(joins.items())]) if _has_stages(joins) else None
