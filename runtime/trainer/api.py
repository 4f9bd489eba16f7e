"""Trainer: the entry point. A training loop that survives the death of any rank, bit for bit.

    trainer = Trainer(model=model, optimizer=lambda p: AdamW(p), data=dataset, microbatch_size=4, microbatches=8)
    for step in trainer.steps(until=1000):
        result = step.run()

A survivor stays inside `run()` while a rank is replaced; a replacement starts the script from the top and
joins at the step that the job resumes from. When the loop over its steps has ended the script may train again, with
another Trainer: a replacement then gets the last state of those before, and the result of their last step. Not here:
steps and generations (worker.py).
"""

from __future__ import annotations

import atexit
import os
import sys
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch

from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase

from ..model.saving import copied_state, save_pretrained
from ..model.split import Collected
from ..rank.session import Session
from ..state.owner import Entry
from .config import TrainerConfig
from .gather_weights import WeightGatherer
from .worker import Worker


@dataclass(frozen=True, slots=True)
class StepResult:
    """What one committed step gave; the same on every rank but for `seconds`."""

    step: int
    loss: float
    """Mean over the global batch, in microbatch order; nan if nothing counts."""
    validation_loss: float | None
    """Mean over the validation microbatches, when one was due at this step."""
    tokens: int
    """Elements of all targets."""
    seconds: float
    """Wall time of `run()`, recoveries included."""
    grad_norm: float
    lr: float
    """Of the optimizer's first group on the first rank that trains something."""
    skipped: bool
    """The update was left out: a gradient was not finite (skip_nonfinite or loss_scale), or nothing counted."""
    recovered: tuple[str, ...]
    """One line per recovery that this rank survived during the call."""
    snapshot_step: int
    """Newest step whose state every rank had wholly in its snapshot manager; -1 for none."""
    ledger: int = 0
    """Tells the data of all steps so far, each once and in their order: two runs in which it is equal have trained on
    the same samples. The event record has that of the last step."""
    metrics: dict[str, float] = field(default_factory=dict, hash=False)
    """What `Trainer(metrics=...)` returned, averaged over the global batch like the loss."""
    validation_metrics: dict[str, float] = field(default_factory=dict, hash=False)
    """The same of the validation, when one was due at this step."""


class Step:
    """One step to be run, exactly once."""

    def __init__(self, trainer: Trainer, number: int) -> None:
        self._trainer = trainer
        self.number = number

    def run(self) -> StepResult:
        """Train until this step is committed everywhere, through any failure; returns its result."""
        return self._trainer._run(self.number)

    def every(self, n: int) -> bool:
        """Whether this step's number is a multiple of n."""
        return self.number % n == 0


class Trainer:
    """Pipeline- and data-parallel training of a model, or of an ordered list of layers. See docs/guides/trainer.md.

    Arguments (keyword only):
      model: an nn.Module with a list of blocks, such as a transformers or PEFT model. It is split into layers: what
        precedes the first block, each block, and what follows the last. Each rank keeps only its own weights, and the
        job starts from those of rank 0. split_at: paths or classes of the blocks, if they are not the members of the
        outermost ModuleLists. dtype: each rank converts its own weights to this type.
      layers: instead of a model, an ordered list of nn.Modules, or functions that return one. A function is called only
        on ranks that host the layer, with generators seeded by (seed, index): the same in every layout. It may be
        called several times in a process, and must give the same layer each time. Of modules the job takes the weights
        that rank 0 made, however the others were seeded.
        A layer takes and returns a tensor, or a tuple of tensors, of any shape in each microbatch.
        A Parameter or a module may be in any number of layers, and a module be listed again: it stays one weight,
        wherever the layers are. Buffers (a batch norm's averages) are each place's own.
      loss: function of (last layer's output, target) -> scalar mean over the microbatch, or (sum, count) when
        counts differ between microbatches; the step's loss is then sum over sums / sum over counts. A step in which
        nothing counts is left out (`skipped`), with nan for its loss. Optional for a model that returns its own loss.
      metrics: function of (output, target) -> dictionary of name -> scalar or (sum, count); see StepResult.metrics.
      optimizer: function of a list of parameters -> torch optimizer. It is called on each rank that trains something,
        with what that rank trains: groups and rates may differ between layers, and the list's named_parameters()
        gives the names. A loop may set a group's lr by hand,
        before step.run(), from the step's number. Bits are the same in every layout only if the update of one
        parameter does not depend on the others: use clip_norm, not an optimizer's own clipping (LAMB's max_grad_norm).
      scheduler: function of an optimizer -> LR scheduler, stepped after each committed step.
      data: map-style dataset of (input, target), shuffled by seed; a DataLoader over one, whose sampler, collate_fn
        and workers are used (microbatch_size counts, not its batch_size; pin_memory has no effect); or an iterable of
        collated (inputs, targets) microbatches with state_dict/load_state_dict. Every rank is given the same data; the
        Trainer divides it. Random numbers drawn in any of these are the job's, whatever the script seeded. A
        dictionary is a batch if "labels" (label, targets, target) is in it; the rest goes to the first layer, by the
        names of its forward's parameters. A model is called with the whole dictionary.
      microbatch_size, and microbatches per step over all replicas (or batch_size = their product).
      accumulate: sum each group of so many consecutive microbatches in place. Without it a rank holds about
        log2(its microbatches) copies of its gradients. The bits depend on this number, but still not on the layout.
      validation, validate_every, validation_microbatches: evaluated inside run() every so many steps.
      stages, replicas: the grid; rank = replica * stages + stage. Default: one pipeline over all ranks.
      split: layers per stage; interleave: chunks per rank; schedule: "1f1b" or "gpipe".
      swap: every other microbatch visits the first two and the last two of at least 4 stages in reverse, as `holdfast
        run --recovery neighbours+` asks for. Each function is then called once more on every rank, for its shapes,
        unless `blocks` tells the first and the last layer of those that are of one kind. shadows: what is before and
        after these is kept by a second stage too. On one rank `swap` with `stages` gives the order of so many stages.
      snapshot_every: keep the state of every so many steps in memory (1); a failure redoes what is since.
      clip_norm: global gradient norm; autocast: torch.bfloat16 or torch.float16; loss_scale: number or "dynamic";
      skip_nonfinite: leave out updates with infinite or NaN gradients; checkpoint_activations: recompute.
      neighbours: NeighbourOptions(exponent, clip, lr_factor, lr_decay_steps), the numbers of `holdfast run --recovery
        neighbours` (docs/design/recovery-modes.md).
      seed; shuffle; exact: False trades the gradient tree for a plain running sum; state: name -> object with
        state_dict/load_state_dict, captured at each commit and restored with everything else (change them inside
        layers, loss or data, not between steps; in a DataLoader's workers they are copies); device: "cpu" or "cuda".
      zero: 1 shards the optimizer's state over the replicas of each layer (ZeRO-1), with the same bits; for
        optimizers that treat each element alone, which is tried at the start (default: --zero, else 0).

    Raises ConfigError for what cannot be done (under `holdfast run`: one line, exit code 2).
    """

    def __init__(self, **arguments: Any) -> None:
        self._session = Session.from_environment()
        self._over = NO_STEP
        """A step that was over when this process came, and that its loop is given all the same."""
        self._finished = False
        try:
            try:
                config = TrainerConfig(**arguments)
            except TypeError as error:
                raise ConfigError(f"Trainer: {_argument_error(error)}") from None
            self._session.check_faults()
            self._worker = Worker(config, self._session)
            if (model := self._worker.engine.model) is not None:
                model.guard.before_takeover = partial(_end_loop, weakref.ref(self._session))
        except ConfigError as error:
            self._session.refuse(error)

    @property
    def rank(self) -> int:
        """This process' rank."""
        return self._session.identity.rank

    @property
    def world_size(self) -> int:
        """Number of ranks that the job started with. Ranks by which an elastic job grows are numbered from here on."""
        return self._session.identity.world_size

    @property
    def step(self) -> int:
        """Steps committed so far."""
        return self._worker.step

    @property
    def memory(self) -> dict[str, Any]:
        """What this rank's loop remembers from step to step: numbers, text, tensors, lists and dictionaries of them.

        Give it its entries before the loop. It is part of every snapshot and checkpoint. A process that resumes from
        step n is given step n once more, so that the loop's body can update the memory from that step's result; its
        run() trains nothing.
        """
        return self._session.guarded(self._worker.engine.loop.values)

    def steps(self, until: int) -> Iterator[Step]:
        """Every step that is still to be run, up to `until`, wherever the job is.

        A replacement process gets only those after the resume point. After the last step all ranks wait until
        its state is kept everywhere, so that none can lose what another already reported. A process that comes when
        all steps are done gets the last one once more: its run() trains nothing, and returns what it returned then.
        """
        if self._worker.until:
            self._session.refuse(
                ConfigError(
                    "trainer.steps() was called before; a trainer has one loop over its steps: make another one"
                )
            )
        self._session.guarded(self._check_model)
        tracer, wanted = self._worker.tracer, until
        self._worker.until = until = until if tracer is None else min(until, tracer.last_step)
        self._session.guarded(self._session.begin)
        self._session.leave = self._break_off
        self._session.guarded(self._join)
        engine = self._worker.engine
        engine.loop.begin()
        if self._worker.gatherer is not None:
            atexit.register(_linger, weakref.ref(self._worker.gatherer), os.getpid())
        if (self._session.solo or self.step == until) and engine.report is not None:
            self._worker.until = until = self._over = self.step  # wherever the others ended
            yield Step(self, until)
        elif engine.loop.has(self.step):
            self._over = self.step
            self._session.lease.renew(Phase.USER)
            yield Step(self, self.step)
        while self.step < until:
            number = self.step + 1
            self._session.lease.renew(Phase.USER)
            self._session.injector.at("user", number)
            if tracer is not None:
                tracer.resumed()
            yield Step(self, number)
            if self.step < number:
                self._session.refuse(ConfigError(f"step {number} was not run: call step.run() in the loop"))
            self._session.guarded(self._worker.engine.adjustments.check_behind)
        self._finish()
        if tracer is not None and self.step == tracer.last_step < wanted:
            tracer.exit()
        self._session.lease.renew(Phase.USER)

    def state_dict(self) -> dict[str, Any]:
        """A copy of the whole model's `state_dict()` on the CPU, after the current step.

        Call it inside or after the loop, on every rank or on rank 0 only.

        Returns:
            The state on rank 0 (on the lowest rank, if an elastic job has lost rank 0), and an empty dictionary on
            the other ranks.

        Raises:
            ConfigError: The Trainer was given `layers`, or its loop has not begun.
        """
        with self._whole_model("state_dict") as model:
            return {} if model is None else copied_state(model)

    def save_pretrained(self, path: str | os.PathLike[str], **options: Any) -> None:
        """Save the whole model after the current step, on the rank that state_dict() gives it to.

        Args:
            path: Folder for the files. Each file appears complete or not at all; other files in it are kept.
            options: Passed to the model's own `save_pretrained`, which transformers and PEFT models have. Of any other
                model the `state_dict()` is written to `model.safetensors`.

        Raises:
            ConfigError: As state_dict(), or the files cannot be written.
        """
        with self._whole_model("save_pretrained") as model:
            if model is not None:
                save_pretrained(model, path, options)

    @contextmanager
    def _whole_model(self, caller: str) -> Iterator[torch.nn.Module | None]:
        worker, model = self._worker, self._worker.engine.model
        try:
            if model is None or worker.gatherer is None:
                raise ConfigError(f"{caller}() needs Trainer(model=...); with layers use final_state() or a checkpoint")
            self._check_model()
            if not worker.engine.begun:
                raise ConfigError(f"{caller}() is called before trainer.steps(), where a replacement has no state yet")
            collected = Collected() if self._finished else worker.collect()
            if collected is None or not worker.gatherer.asks:
                yield None
                return
            with model.completed(collected):
                model.check_complete()
                yield model.module
        except ConfigError as error:
            self._session.refuse(error)

    def final_state(self) -> dict[str, torch.Tensor]:
        """This rank's weights, buffers and optimizer state: "unit.name" and "unit.name@state" -> copy.

        With ZeRO-1 "unit.name@state[start:stop]": the elements that this rank keeps, in row-major order.
        """
        worker, step = self._worker, self.step

        def whole() -> None:  # between two steps moments may be on their way here
            worker.advance(step)
            worker.settle()

        if worker.is_moving:
            self._session.guarded(lambda: worker.survive(whole))
            self._session.lease.renew(Phase.USER)
        return {_label(entry): entry.tensor.clone() for entry in worker.engine.entries()}

    # ---- inside -------------------------------------------------------------------------------------

    def _check_model(self) -> None:
        if (model := self._worker.engine.model) is not None and model.guard.taken_over:
            raise ConfigError(
                "a later Trainer has taken over this Trainer's model: make each Trainer when the one before it is done"
            )

    def _join(self) -> None:
        self._session.rejoin(self._worker, PeerLost("start"))
        self._worker.survive(lambda: self._worker.advance(0))

    def _break_off(self) -> None:
        """The script left the loop before its end, and trains with another trainer now."""
        self._worker.until = self.step
        self._finish()

    def _finish(self) -> None:
        self._session.guarded(self._worker.finish)
        self._finished = True

    def _run(self, number: int) -> StepResult:
        self._session.guarded(self._check_model)
        if number == self._over == self.step:
            self._worker.engine.adjustments.take_back()
            self._worker.engine.loop.restore(number)
            return self._result(number, time.monotonic(), [])
        if number != self.step + 1:
            self._session.refuse(ConfigError(f"step {number} was run already; each step is run once"))
        if number > self._worker.until:
            self._session.refuse(
                ConfigError(
                    f"step {number} of trainer {self._session.trainer}: a later trainer of the script has begun. They "
                    "train one after the other, not in turns"
                )
            )
        self._session.stopping.border()
        started = time.monotonic()
        self._session.guarded(lambda: self._worker.engine.adjustments.made_for(number))
        self._worker.engine.loop.capture(number)
        recovered = self._session.guarded(lambda: self._worker.survive(lambda: self._worker.advance(number)))
        return self._result(number, started, recovered)

    def _result(self, number: int, started: float, recovered: list[str]) -> StepResult:
        report = self._worker.engine.report
        assert report is not None and report.step == number
        self._session.lease.renew(Phase.USER)
        self._session.stopping.border()  # what is not told need not be kept
        validation_loss, validation_metrics = self._worker.engine.validated(number)
        return StepResult(
            step=number,
            loss=report.loss,
            validation_loss=validation_loss,
            tokens=report.tokens,
            seconds=time.monotonic() - started,
            grad_norm=report.grad_norm,
            lr=report.lr,
            skipped=report.skipped,
            recovered=tuple(recovered),
            snapshot_step=report.snapshot_step,
            ledger=report.ledger,
            metrics=dict(report.metrics),
            validation_metrics=dict(validation_metrics),
        )


def _end_loop(session: Callable[[], Session | None]) -> None:
    """Finish a loop that the script broke out of. A weak reference, because the model may outlive its Trainer."""
    if (alive := session()) is not None:
        alive.leave()


def _linger(gatherer: Callable[[], WeightGatherer | None], process: int) -> None:
    """At exit, but not after an uncaught exception, nor in a child that the script forked."""
    if (alive := gatherer()) is not None and os.getpid() == process and not hasattr(sys, "last_value"):
        alive.linger()


def _label(entry: Entry) -> str:
    part = "" if entry.whole is None else f"[{entry.start}:{entry.start + entry.tensor.numel()}]"
    return entry.name if entry.state in ("weight", "buffer") else f"{entry.name}@{entry.state}{part}"


def _argument_error(error: TypeError) -> str:
    text = str(error)
    return text.partition("__init__() ")[2] or text
