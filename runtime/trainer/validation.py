"""Validation of a committed state: the mean loss over the same samples every time, each of them once.

It is a collective that runs forward passes in the training layout, changes no state, and gives every rank the same
result. validation_data.py divides the data into rounds, and validation_weights.py weights the microbatches.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import replace

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.lease import Phase
from holdfast.proto.log import terminal
from holdfast.proto.planning.plan import Partition, Plan
from holdfast.proto.scalars import VALIDATION_LOSS

from ..base.data.microbatch import Batch
from ..base.rank.config import Identity
from ..base.rank.heartbeat import Lease
from .comm.group import Group, allgather_json
from .config import TrainerConfig
from .data_source import has_random_access, wanted
from .layout import Layout
from .model.loss_terms import count_targets
from .model.split import SplitModel
from .parallel.metrics import Scalar, Sums
from .pipeline.executor import Executor, Outcome
from .validation_data import Round, ValidationDataset, ValidationStream
from .validation_weights import CountedLoss, ValidationTargets, size_of


class Validation:
    """A job's validation sets and their latest results."""

    def __init__(self, config: TrainerConfig, layout: Layout | None, identity: Identity, lease: Lease) -> None:
        """Open the data and fork its worker processes. `layout` is None until a model is traced. Raises ConfigError."""
        self._config = config
        self._rank = identity.rank
        self._lease = lease
        self._sets = {
            name: _opened(replace(config, validation=data), layout, identity)
            for name, data in config.validation_sets.items()
        }
        self._data = next(iter(self._sets.values()))  # the set that is being scored
        self._warns = not (identity.rank or identity.incarnation)
        if any(data.is_partial for data in self._sets.values()) and config.validate_every and self._warns:
            terminal.warning(
                f"validation scores only the first {config.validation_limit} of its data's microbatches: omit "
                "validation_microbatches to score every sample"
            )
        self.loss = CountedLoss(config.loss) if config.loss is not None else None
        """The function that must be called in place of the user's loss."""
        self._executor: Executor | None = None
        self._model: SplitModel | None = None
        self._scored: list[int] = []  # the microbatches of a round whose loss this rank reports
        self._sizes: dict[int, int] = {}  # of the current round's microbatches
        self._targets: dict[str, ValidationTargets] = {}
        self.newest: tuple[int, float] | None = None
        """Step of the latest validation in this generation, and the loss of its first set."""
        self.losses: dict[str, float] = {}
        """The latest loss of each set that has a name."""
        self.metrics: dict[str, float] = {}
        """Metrics of the latest validation."""

    def prepare(
        self,
        layout: Layout,
        division: Partition,
        names: tuple[str, ...] | None,
        make_executor: Callable[[Plan], Executor],
        model: SplitModel | None,
    ) -> None:
        """Set up validation after the layers of a partition are built. For `names`, see DataSource."""
        plan = layout.validation(self._config.validation_round, division)  # has at least one path per replica
        for data in self._sets.values():
            data.follow(wanted(plan, self._rank, every_hop=model is not None), names)
        self._executor = make_executor(plan)
        self._model = model
        ending = [at for at, path in enumerate(plan.paths) if path.hops[-1].rank == self._rank]
        self._scored = [] if layout.group.index else ending

    def attach(self, group: Group) -> None:
        """Start a new generation. A replacement may have to repeat the last validation, so all ranks repeat it."""
        assert self._executor is not None
        self._executor.attach(group)
        self.newest = None
        self._targets = {}

    def close(self) -> None:
        """Stop the data's workers."""
        for data in self._sets.values():
            data.close()

    @property
    def scalars(self) -> dict[str, float]:
        """The latest losses, by their names in the run's records."""
        assert self.newest is not None
        named = {f"{VALIDATION_LOSS}/{name}": loss for name, loss in self.losses.items()}
        return named or {VALIDATION_LOSS: self.newest[1]}

    def is_due(self, step: int) -> bool:
        """Whether the state after `step` has yet to be validated."""
        every = self._config.validate_every
        return bool(every and step and step % every == 0) and self.result(step)[0] is None

    def result(self, step: int) -> tuple[float | None, dict[str, float]]:
        """Return the loss and metrics of `step`, if it was validated."""
        return (self.newest[1], self.metrics) if self.newest is not None and self.newest[0] == step else (None, {})

    def run(self, group: Group, step: int) -> tuple[int, float]:
        """Validate the state after `step`. Raises Fenced, PeerLost or ConfigError."""
        scores = {name: self._score(group, name) for name in self._sets}
        self.losses = {name: loss for name, (loss, _) in scores.items() if name}
        self.metrics = {
            f"{name}/{metric}" if name else metric: value
            for name, (_, metrics) in scores.items()
            for metric, value in metrics.items()
        }
        self.newest = (step, next(iter(scores.values()))[0])
        return self.newest

    def _score(self, group: Group, name: str) -> tuple[float, dict[str, float]]:
        """Return the loss and the metrics of one set."""
        assert self._executor is not None
        self._data = self._sets[name]
        if name not in self._targets and self._model is not None and self._model.ignore_indices:
            self._targets[name] = self._count_targets(group, self._model.ignore_indices)
        targets = self._targets.get(name)
        losses = Sums()
        metrics = Sums()
        with self.loss.validating() if self.loss is not None else nullcontext():
            for part in self._rounds(group):
                outcome = self._executor.run(
                    part.number, self, None, first=part.microbatches, targets=targets, mean_count=math.nan
                )
                self._add(outcome, losses, metrics)
        self._lease.renew(Phase.WAITING)
        loss = losses.gather(group)["loss"]
        return loss, metrics.gather(group) if self._config.metrics is not None else {}

    def microbatch(self, step: int, microbatch: int) -> Batch:
        """Read a microbatch of the current round for the executor, and note its size."""
        batch = self._data.microbatch(step, microbatch)
        self._sizes[microbatch] = size_of(batch)
        return batch

    def _rounds(self, group: Group) -> Iterator[Round]:
        """Yield each round once all ranks have it, which also keeps a first stage from running far ahead."""
        self._lease.renew(Phase.USER)
        for part in self._data.rounds():
            self._lease.renew(Phase.WAITING)
            rows = group.allgather(torch.tensor(part, dtype=torch.int64))
            for rank in (rank for rank, row in zip(group.ranks, rows, strict=True) if not row.equal(rows[0])):
                self._report_difference(group, rank)
            common = part._replace(microbatches=min(Round(*row.tolist()).microbatches for row in rows))
            if not common.microbatches:
                return
            self._lease.renew(Phase.USER)
            yield common
            self._lease.renew(Phase.USER)

    def _report_difference(self, group: Group, rank: int) -> None:
        """Replicas can score a number of microbatches from their own data, but not each sample once."""
        message = (
            f"ranks {group.ranks[0]} and {rank} have different validation data. Pass the same data on every rank: do "
            "not shard it by rank or draw it from a generator with a rank-dependent seed"
        )
        if self._data.limit is None:
            raise ConfigError(message)
        if self._warns:
            self._warns = False
            terminal.warning(message)

    def _count_targets(self, group: Group, ignore_indices: frozenset[int]) -> ValidationTargets:
        """Make a pass that only reads the data. Collective."""
        counts: Counter[str] = Counter()
        size = 0
        for part in self._rounds(group):
            batches = [self._data.microbatch(part.number, at) for at in self._scored if at < part.microbatches]
            counts.update(count_targets((inputs for inputs, _ in batches), ignore_indices))
            size += sum(map(size_of, batches))
        rows = allgather_json(group, [counts, size]).values()
        total: Counter[str] = sum((Counter(row[0]) for row in rows), Counter())
        return ValidationTargets(total, sum(row[1] for row in rows))

    def _add(self, outcome: Outcome, losses: Sums, metrics: Sums) -> None:
        """Add a round's results, in which a mean has the count NaN."""
        has_class_weights = self.loss is not None and self.loss.has_class_weights
        for microbatch, loss in outcome.losses.items():
            size = self._sizes[microbatch]
            total, count = _counted(*loss, weight=size)
            losses.add({"loss": (total, count)})
            weight = size if has_class_weights else count
            own = outcome.metrics.get(microbatch, {})
            metrics.add({name: _counted(*metric, weight=weight) for name, metric in own.items()})


def _opened(config: TrainerConfig, layout: Layout | None, identity: Identity) -> ValidationDataset | ValidationStream:
    """`config.validation` is one set."""
    if not has_random_access(config.validation):
        return ValidationStream(config, is_first_process=not identity.incarnation, notifies=not identity.rank)
    own = wanted(layout.validation(config.validation_round), identity.rank) if layout is not None else {0: 1}
    return ValidationDataset(config, own)


def _counted(value: Scalar, count: Scalar, *, weight: float) -> tuple[float, float]:
    """Return (sum, count). A mean over nothing, which is usually NaN, adds nothing."""
    if not math.isnan(count):
        return float(value), float(count)
    return (float(value) * weight if weight else 0.0), weight
