"""Divides layers and microbatches over the available ranks, and finds the state that they resume from. No I/O.

    the joined ranks are ─┬─ those of the current partition      it is kept
                          ├─ those that the job started with     the script's own partition
                          └─ any other set                       the cheapest change: reroute(), else repartition()

Each snapshot records the partition under which it was made. The job resumes from the newest step that is complete under
one partition. A rank then loads its layers from all ranks that snapshotted any of them, or keeps its live state if its
layers are unchanged. Invariants:

* A live state is used only by a rank whose layers do not change, or as the source of an inexact recovery.
* Snapshots made under different partitions are never combined.
* A Trainer whose layers cannot be repartitioned always has the script's own partition.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from math import inf
from typing import Final

from holdfast.proto.ids import NO_STEP
from holdfast.proto.messages.rank import Join, LayerCost, Source
from holdfast.proto.planning.elastic_planner import EQUAL, Costs, repartition, reroute, step_seconds
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Stage, grouped, ungrouped
from holdfast.proto.recovery.fallback import decide_inexact
from holdfast.proto.recovery.resume_step import Impossible, Reachable, Resume, held_everywhere

from ..state.join_checks import choose
from .stragglers import Stragglers

WORTH_MOVING: Final = 0.85
"""Layers move only if that should cut the step time to at most this fraction, because estimates are imprecise."""
ROOM: Final = (1.5, 2.0, 3.0)
"""Limits on a rank's state, as multiples of the largest in the script's own partition. The lowest that fits is used."""
KNOWN: Final = 8
"""Number of partitions that are remembered. Each rank has two snapshots, and one loss may cause several changes."""
Layers = Mapping[int, frozenset[int]]
"""Rank -> the layers that it hosts."""


@dataclass(frozen=True, slots=True)
class Division:
    """The partition and the resume decision that a generation begins with."""

    partition: Partition
    kept: Partition
    """The partition under which the state that it resumes from was snapshotted."""
    decision: Resume | Impossible


@dataclass(slots=True)
class Partitioner:
    """The partitions of one job.

    Its state comes from the ranks' reports, so a coordinator that takes over can rebuild it. Partitions are also
    recalled from the agents, which outlive the ranks.
    """

    world_size: int
    now: Partition = INITIAL_PARTITION
    """The newest partition that any rank has trained with, or was about to."""
    known: dict[int, Partition] = field(default_factory=lambda: {0: INITIAL_PARTITION})
    """The partitions under which snapshots may exist, even if the ranks that made them are gone.

    The last one is current. It need not have the highest number, because a Form may be abandoned and a later trainer
    begins with the script's own partition.
    """
    home: tuple[Stage, ...] | None = None
    """The stages from the script's arguments. Empty if the layers cannot move; None until rank 0 has reported."""
    costs: dict[int, LayerCost] = field(default_factory=dict)
    stragglers: Stragglers = field(default_factory=Stragglers)
    group_size: int = 1
    """The ranks in a tensor-parallel group. The planner sees a group as one rank, with its slowest member's speed."""
    one_stage: bool = False

    def stages(self, partition: Partition) -> tuple[Stage, ...]:
        """The stages of a partition, including those of the script's own, which does not list them."""
        return partition.stages or self.home or ()

    def recall(self, partitions: Iterable[Partition]) -> None:
        """Restore the previous coordinator's partitions. All ranks that trained under them may be gone."""
        for one in partitions:
            self._make_current(one)

    def _make_current(self, partition: Partition) -> None:
        self.known.pop(partition.number, None)
        self.now = self.known[partition.number] = partition

    def record_joins(self, joins: Iterable[Join]) -> None:
        """Record the partitions, stages and layer costs in the reports of joining ranks."""
        reports = list(joins)
        reported = {partition.number: partition for joined in reports for partition in joined.partitions}
        self.now = reported[max(reported)]
        self.known = {number: (self.known | reported)[number] for number in sorted({*self.known, *reported})[-KNOWN:]}
        self.home = next((joined.of_trainer.stages for joined in reports if joined.rank == 0), self.home)
        for layer, cost in (item for joined in reports for item in joined.of_trainer.costs.items()):
            before = self.costs.setdefault(layer, cost)
            if 0 < cost.seconds < (before.seconds or inf) or cost.nbytes > before.nbytes:
                known = [seconds for seconds in (before.seconds, cost.seconds) if seconds]
                self.costs[layer] = LayerCost(min(known, default=0.0), max(before.nbytes, cost.nbytes))

    def _costs(self) -> Costs:
        """The costs of all layers. A layer that has not been measured is given the mean time of the others."""
        layers = range(sum(stage.layers for stage in self.home or ()))
        found = [self.costs.get(layer, LayerCost(0.0, 0)) for layer in layers]
        seconds = [self.stragglers.best.get(layer, found[layer].seconds) for layer in layers]
        known = [one for one in seconds if one]
        mean = sum(known) / len(known) if known else 1.0
        return Costs(tuple(one or mean for one in seconds), tuple(cost.nbytes for cost in found))

    def loads(self) -> dict[int, float]:
        """Rank -> the time for its layers and microbatches, as a fraction of that of the busiest rank."""
        seconds, speeds, work = iter(self._costs().seconds), self.stragglers.speeds(), dict[int, float]()
        for stage in self.stages(self.now):
            once = sum(next(seconds, 1.0) for _ in range(stage.layers))  # rank 0 may not have reported the layers yet
            for rank, microbatches in zip(stage.ranks, stage.microbatches, strict=True):
                work[rank] = work.get(rank, 0.0) + once * microbatches / speeds.get(rank, 1.0)
        most = max(work.values(), default=1.0)
        return {rank: round(own / most, 2) for rank, own in work.items()}

    # ---- choosing a partition -------------------------------------------------------------------------

    def better(self) -> tuple[Stage, ...] | None:
        """Stages with which the same ranks would train faster, or None if no change is worth its cost.

        Redistributing microbatches moves no state, so layers move only if that is clearly better still.
        """
        stages, members, speeds = self.stages(self.now), self.members(self.now), self.stragglers.speeds()
        if not speeds and members == self.members(INITIAL_PARTITION):
            return self.home if self.now.stages else None
        if self.one_stage:  # These replicas move through the layers together, so uneven shares would gain nothing.
            return None
        size = self.group_size
        stages, members = grouped(stages, size), frozenset(rank // size for rank in members)
        speeds = {rank // size: speeds[rank] for rank in sorted(speeds, key=speeds.__getitem__, reverse=True)}
        best, seconds = stages, partial(step_seconds, costs=self._costs(), speeds=speeds)
        for found in (reroute(stages, members, speeds=speeds), self._repartition(members, speeds)):
            if found and seconds(found) <= WORTH_MOVING * seconds(best):
                best = found
        return ungrouped(best, size) if best != stages else None

    def _wanted(self, members: frozenset[int], generation: int, better: tuple[Stage, ...] | None) -> Partition | None:
        """The partition for these ranks, or None if the layers do not fit on them."""
        now = self.now
        if not self.home or (better is None and members == self.members(now)):
            return now
        stages = better if better is not None and members == _members(better) else None
        if members == self.members(INITIAL_PARTITION) and stages in (None, self.home):
            return Partition(generation)
        if stages is not None:
            return Partition(generation, stages)
        size, groups = self.group_size, frozenset(rank // self.group_size for rank in members)
        if members < self.members(now):
            stages = reroute(grouped(self.stages(now), size), groups)
        if not self.one_stage:
            stages = stages or self._repartition(groups)
        stages = stages or _spread(grouped(self.home, size), groups)
        return Partition(generation, ungrouped(stages, size)) if stages else None

    def most_ranks(self) -> int:
        """How many ranks can be given work: one for each microbatch in each of the script's stages."""
        return max(self.world_size, sum(sum(stage.microbatches) for stage in self.home or ()))

    def _repartition(self, members: frozenset[int], speeds: Mapping[int, float] = EQUAL) -> tuple[Stage, ...] | None:
        """Repartition the layers over these groups. Returns None if they do not fit."""
        costs, stages = self._costs(), grouped(self.stages(self.now), self.group_size)
        usual = max(
            sum(costs.nbytes[layer] for layer in layers) for layers in _layers(self.stages(INITIAL_PARTITION)).values()
        )
        for more in ROOM:
            found = repartition(stages, members, costs, speeds=speeds, room=dict.fromkeys(members, int(usual * more)))
            if found is not None:
                return _with_all(found, members)
        found = repartition(stages, members, costs, speeds=speeds)
        return _with_all(found, members) if found is not None else None

    def members(self, partition: Partition) -> frozenset[int]:
        """The ranks of a partition."""
        return _members(partition.stages) if partition.stages else frozenset(range(self.world_size))

    # ---- choosing the state to resume from ------------------------------------------------------------

    def decide(
        self,
        joins: Mapping[int, Join],
        generation: int,
        reachable: Callable[[int], Reachable] = lambda partition: {},
        *,
        solo: bool = False,
        better: tuple[Stage, ...] | None = None,
    ) -> Division:
        """Choose the partition and the resume step of a Trainer's generation.

        `reachable` returns, for a partition number, the steps that other hosts can supply. `solo` means that some ranks
        have finished, so all steps are done. `better` proposes other stages for the same ranks.
        """
        last = self.now
        self.record_joins(joins.values())
        if solo:  # a replacement reports only the script's own partition
            self.now = max(last, self.now, key=lambda partition: partition.number)
        wanted = self.now if solo else self._wanted(frozenset(joins), generation, better)
        if wanted is None:
            why = f"{len(joins)} ranks cannot hold the layers of the job, with any partition"
            return Division(self.now, self.now, Impossible(NO_STEP, (), why))
        reports = self._under(wanted, joins) if self.stages(wanted) else dict(joins)
        if not solo and any(
            joined.of_trainer.all_layers and max(joined.live_step, joined.of_trainer.partial_step) > 0
            for joined in joins.values()
        ):
            return self._resume_or_rebuild(joins, self.with_layers(reports, wanted), wanted, reachable)
        if wanted.number:  # only a rank that has trained knows enough about the layers to rebuild them elsewhere
            reports = {
                rank: joined.with_trainer(recovery="exact") if joined.of_trainer.layers else joined
                for rank, joined in reports.items()
            }
        return self._resume(reports, wanted, reachable, solo=solo)

    def with_layers(self, joins: Mapping[int, Join], partition: Partition) -> Mapping[int, Join]:
        """The reports with the layers that the ranks host under `partition`, if the job may rebuild layers."""
        kinds = next((joined.of_trainer.all_layers for joined in joins.values() if joined.of_trainer.all_layers), None)
        if kinds is None or not (hosted := _layers(self.stages(partition))):
            return joins
        return {
            rank: joined.with_trainer(layers={layer: kinds[layer] for layer in hosted.get(rank, ())})
            for rank, joined in joins.items()
        }

    def _resume_or_rebuild(
        self,
        joins: Mapping[int, Join],
        reports: Mapping[int, Join],
        wanted: Partition,
        reachable: Callable[[int], Reachable],
    ) -> Division:
        """Decide for `--recovery auto`. An inexact recovery moves the layers itself, and reads no other partition."""
        tried: list[Division] = []

        def exactly(usable: Sequence[Join]) -> Resume | Impossible:
            exact = {
                joined.rank: replace(reports[joined.rank].with_trainer(recovery="exact"), disk=joined.disk)
                for joined in usable
            }
            tried.append(self._resume(exact, wanted, reachable, solo=False))
            return tried[-1].decision

        held = [replace(joined, held=joined.under(wanted.number)) for _, joined in sorted(reports.items())]
        decision = decide_inexact("auto", held, reachable(wanted.number), exactly, [*joins.values()])
        if decision is tried[-1].decision:
            return tried[-1]
        if isinstance(decision, Resume):
            self._make_current(wanted)
        return Division(wanted, wanted, decision)

    def as_kept(self, joined: Join) -> tuple[Join, Partition]:
        """For a finished trainer, return the report adapted to the partition of its snapshots, and that partition."""
        kept = self.known.get(joined.held_under, INITIAL_PARTITION)
        if joined.rank not in self.members(kept):
            return joined, INITIAL_PARTITION
        return self._under(kept, {joined.rank: joined})[joined.rank] if kept.stages else joined, kept

    def resize(self, joins: Mapping[int, Join], generation: int, reachable: Callable[[int], Reachable]) -> Division:
        """Like `decide`, for a `protect()` script. Its partitions have one layer on all ranks and differ in size."""
        if self.members(self.now) != joins.keys():
            if 0 in self.known:  # the ranks of a smaller job need the original world size
                self.known[0] = _flat(0, self.world_size)
            self.now = _flat(generation, len(joins))
            self.known = dict(sorted({**self.known, generation: self.now}.items())[-KNOWN:])
        return self._resume(joins, self.now, reachable, solo=False)

    def _resume(
        self, reports: Mapping[int, Join], wanted: Partition, reachable: Callable[[int], Reachable], *, solo: bool
    ) -> Division:
        """Find the newest step that the ranks of `wanted` can reach, under any partition."""
        found: list[tuple[bool, Division]] = []
        for kept in sorted(self.known.values(), key=lambda partition: partition.number, reverse=True):
            if kept != wanted and not self.stages(wanted):
                continue  # from an earlier trainer, as this one's layers never move; or rank 0 left without reporting
            held, elsewhere = dict(reports), reachable(kept.number)
            for rank in [rank for rank, joined in reports.items() if joined.held_under != kept.number]:
                held[rank] = replace(reports[rank], held=reports[rank].under(kept.number))
            if kept == wanted:
                decision = choose(held, elsewhere, solo=solo)
            else:
                decision = self._resume_across(held, kept, wanted, elsewhere)
            complete = self._is_complete(kept, decision, held_everywhere(list(held.values()), elsewhere))
            if not complete and isinstance(decision, Resume) and decision.sources:
                # The step exists only in the ranks' memory, so they must snapshot it at once.
                live = all(source.kind in ("live", "peer") for source in decision.sources.values())
                kept = wanted if live else kept
            found.append((complete, Division(wanted, kept, decision)))

        def newest(one: tuple[bool, Division]) -> tuple[int, bool]:
            complete, decision = one[0], one[1].decision
            if isinstance(decision, Impossible):
                return NO_STEP - 1, complete
            return NO_STEP if decision.fresh else decision.step, complete

        _, division = max(found, key=newest)  # on a tie, the first one, which has the newest partition
        if isinstance(division.decision, Resume):
            self._make_current(wanted)
        return division

    def _is_complete(self, kept: Partition, decision: Resume | Impossible, held: Reachable) -> bool:
        """Whether every snapshot of the decided step under partition `kept` is available."""
        step = decision.step if isinstance(decision, Resume) else NO_STEP
        return all(step in held.get(rank, frozenset()) for rank in self.members(kept))

    def _under(self, wanted: Partition, joins: Mapping[int, Join]) -> dict[int, Join]:
        """Adapt the reports to the partition `wanted`: new replica sets, and no live state where layers move."""
        layers = _layers(self.stages(wanted))
        replicates = all(joined.of_trainer.replicates for joined in joins.values())
        alike: dict[tuple[frozenset[int], int], list[int]] = {}
        for rank in sorted(layers):
            alike.setdefault((layers[rank], rank % self.group_size), []).append(rank)
        found = dict(joins)
        for before, ranks in groupby(joins, key=lambda rank: joins[rank].partitions[-1]):
            if before.number == wanted.number:
                continue
            moving = self._moving(before, wanted, replicates=replicates)
            for rank in ranks:
                peers = tuple(alike.get((layers.get(rank, frozenset()), rank % self.group_size), ()))
                found[rank] = joined = replace(joins[rank], peers=peers if replicates else (rank,))
                if joined.live_step and rank in moving:
                    found[rank] = replace(joined.with_trainer(ready_step=NO_STEP), live_step=NO_STEP)
        return found

    def _moving(self, before: Partition, wanted: Partition, *, replicates: bool) -> set[int]:
        """The ranks whose live state does not fit `wanted`. With ZeRO-1, that includes a change of their replicas."""
        old, new = self.stages(before), self.stages(wanted)
        moving = _differing(_layers(old), _layers(new))
        return moving if replicates else moving | _differing(_holders(old), _holders(new))

    def _resume_across(
        self, joins: Mapping[int, Join], kept: Partition, wanted: Partition, reachable: Reachable
    ) -> Resume | Impossible:
        """Choose the step and the sources when the snapshots were made under a different partition than `wanted`."""
        new = _layers(self.stages(wanted))
        keepers = _keepers(self.stages(kept), {*new.values()})
        reports = list(joins.values())
        held = held_everywhere(reports, reachable)
        steps = {step for listed in held.values() for step in listed} | {joined.live_step for joined in reports}
        steps |= {step for joined in reports for step in joined.disk}
        missing: tuple[int, ...] = ()
        for step in sorted(steps - {NO_STEP}, reverse=True):
            sources: dict[int, Source] = {}
            complete = {layers for layers, ranks in keepers.items() if all(step in held.get(one, ()) for one in ranks)}
            for rank, joined in joins.items():
                if joined.live_step == step:
                    sources[rank] = Source("live")
                elif all(step in joined.held.get(keeper, ()) for keeper in keepers[new[rank]]):
                    sources[rank] = Source("snapshot")
                elif lenders := [other for other in joined.peers if other in joins and joins[other].live_step == step]:
                    sources[rank] = Source("peer", lenders[rank % len(lenders)])
                elif new[rank] in complete:
                    sources[rank] = Source("parity")
                elif step in joined.disk:
                    sources[rank] = Source("disk")
            if len(sources) == len(joins):
                return Resume(step, sources=sources)
            missing = missing or tuple(sorted(joins.keys() - sources.keys()))
        return Impossible(max(steps, default=NO_STEP), missing)


def _with_all(stages: tuple[Stage, ...], members: frozenset[int]) -> tuple[Stage, ...] | None:
    """Give work to members that the planner left out as useless: one microbatch of the shortest stage each."""
    found = list(stages)
    for rank in sorted(members - _members(stages)):
        giving = [stage for stage in found if max(stage.microbatches) > 1]
        if not giving:
            return None
        stage = min(giving, key=lambda stage: stage.layers)
        dealt = [*stage.microbatches, 1]
        dealt[dealt.index(max(dealt))] -= 1
        found[found.index(stage)] = Stage(stage.layers, (*stage.ranks, rank), tuple(dealt))
    return tuple(found)


def _spread(home: tuple[Stage, ...], members: frozenset[int]) -> tuple[Stage, ...] | None:
    """The script's stages with the ranks spread evenly, for more ranks than the planner's partition has work for."""
    line = tuple(sorted(members))
    return reroute([replace(stage, ranks=line[at :: len(home)]) for at, stage in enumerate(home)], members)


def _flat(number: int, ranks: int) -> Partition:
    return Partition(number, (Stage(1, tuple(range(ranks)), (1,) * ranks),))


def _members(stages: Iterable[Stage]) -> frozenset[int]:
    return frozenset(rank for stage in stages for rank in stage.ranks)


def _layers(stages: tuple[Stage, ...]) -> Layers:
    """The layers that each rank hosts."""
    found: dict[int, frozenset[int]] = {}
    begin = 0
    for stage in stages:
        layers = frozenset(range(begin, begin + stage.layers))
        begin += stage.layers
        for rank in stage.ranks:
            found[rank] = found.get(rank, frozenset()) | layers
    return found


def _keepers(stages: Iterable[Stage], wanted: Iterable[frozenset[int]]) -> dict[frozenset[int], set[int]]:
    """For each set of layers in `wanted`, the ranks that host any of them."""
    of_layer = dict(enumerate(stage.ranks for stage in stages for _ in range(stage.layers)))
    return {layers: {rank for layer in layers for rank in of_layer.get(layer, ())} for layers in wanted}


def _holders(stages: Iterable[Stage]) -> dict[int, list[tuple[int, ...]]]:
    """Rank -> the ranks of each stage that it is in."""
    found: dict[int, list[tuple[int, ...]]] = {}
    for stage in stages:
        for rank in stage.ranks:
            found.setdefault(rank, []).append(stage.ranks)
    return found


def _differing(old: Mapping[int, object], new: Mapping[int, object]) -> set[int]:
    return {rank for rank in old.keys() | new.keys() if old.get(rank) != new.get(rank)}
