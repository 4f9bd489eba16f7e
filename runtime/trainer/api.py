"""The public `Trainer` API: a training loop that survives the failure of any rank with bit-identical results.

A surviving rank stays inside `step.run()` while a failed rank is replaced. The replacement runs the script from the top
and joins at the step from which the job resumes.

After one loop has ended, a script may train again with another Trainer. A replacement then receives the final state and
the last result of each earlier Trainer. worker.py implements steps and recovery.
"""

import atexit
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Any, Final, Literal, Never

import torch
from torch import nn

from holdfast.ckpt.selection import tiles_of
from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.ids import NO_STEP
from holdfast.proto.lease import Phase
from holdfast.proto.recovery.interval import marks_default
from holdfast.proto.recovery.neighbours import NeighbourOptions

from ..base.compat import features
from ..base.compat.framework_tables import TRANSFORMERS
from ..base.compat.torch_table import TORCH
from ..base.repeat import setup
from ..base.requirements import require
from ..base.state.model_configs import for_export
from ..base.state.owner import Entry, is_selection
from .config import TrainerConfig
from .late_changes import LateChanges
from .layers.optimizers import NamedParameters
from .model.saving import copied_state, save_pretrained
from .model.split import Collected
from .replay.worker import Replay, ReplayWorker
from .session import TrainerSession
from .worker import Worker


class _Required:
    """The default of a required argument, so that omitting it raises ConfigError instead of TypeError."""

    def __repr__(self) -> str:
        return "<required>"


_REQUIRED: Final[Any] = _Required()


@dataclass(frozen=True, slots=True)
class StepResult:
    """The result of one committed step. All fields except `seconds` and `recovered` are equal on every rank."""

    step: int
    """The step's number. The first step is 1."""
    loss: float
    """Mean loss over the global batch; NaN if the total count is 0 (for example, if all targets are padding)."""
    validation_loss: float | None
    """Mean loss over the validated samples, weighted by their targets, or None if no validation was due. With
    several validation sets, it is the first one's."""
    tokens: int
    """Number of elements in all targets of the global batch."""
    seconds: float
    """Wall time of `run()` on this rank, including recoveries."""
    grad_norm: float
    """Global L2 norm of the gradients, before clipping."""
    lr: float
    """Learning rate of the first parameter group on the lowest rank that has trainable parameters."""
    skipped: bool
    """Whether the update was skipped, because the total count was 0, because a gradient was not finite (with
    `skip_nonfinite` or `loss_scale`), or because of a spike (with `on_spike="skip"`)."""
    recovered: tuple[str, ...]
    """One line of text for each recovery that this rank survived during the call."""
    snapshot_step: int
    """Latest step of which every rank had a complete snapshot, or -1 if there is none."""
    ledger: int = 0
    """The data hash of all batches consumed so far, in order. Two runs with equal values trained on the same samples.
    The event log records the value of the last step."""
    metrics: dict[str, float] = field(default_factory=dict, hash=False)
    """The values returned by `Trainer(metrics=...)`, averaged over the global batch like the loss."""
    validation_metrics: dict[str, float] = field(default_factory=dict, hash=False)
    """The same metrics on the validation data, as "SET/METRIC" if the sets have names; empty if no validation was due
    at this step."""
    validation_losses: dict[str, float] = field(default_factory=dict, hash=False)
    """The loss of each named validation set; empty if no validation was due at this step."""


class Step:
    """One training step, as yielded by `Trainer.steps()`. Call `run()` on it exactly once.

    Attributes:
        number: The step's number. The first step is 1.
    """

    def __init__(self, trainer: Trainer, number: int) -> None:
        self._trainer = trainer
        self.number = number

    def run(self) -> StepResult:
        """Run the forward pass, the backward pass and the optimizer update of this step, on all ranks.

        If another rank fails, the call waits for the recovery and repeats whatever work was lost.

        Returns:
            The result of the committed step.

        Raises:
            ConfigError: The step has already been run, a later Trainer has started, `requires_grad` was changed after
                the Trainer was created, or the model, loss or data is invalid.
        """
        return self._trainer._run(self.number)

    def every(self, n: int) -> bool:
        """Test whether something periodic, such as logging, is due at this step.

        Args:
            n: The period in steps.

        Returns:
            Whether this step's number is a multiple of `n`.
        """
        return self.number % n == 0


class Trainer:
    """Fault-tolerant pipeline-parallel and data-parallel training of a model or of an ordered list of layers.

    When a rank fails, only that rank is replaced, and training continues with bit-identical results. See
    docs/guides/trainer.md.

    Example:
        ```python
        trainer = Trainer(model=model, optimizer=lambda p: AdamW(p), data=dataset, microbatch_size=4, microbatches=8)
        for step in trainer.steps(until=1000):
            result = step.run()
        ```

    All arguments are keyword-only. `optimizer`, `data` and `microbatch_size` are required, as is exactly one of `model`
    and `layers`, and exactly one of `microbatches` and `batch_size`.

    Args:
        model: A module that contains a list of blocks, such as a transformers or PEFT model. It is split into layers:
            everything before the first block, each block, and everything after the last block. Each rank stores only
            the weights of its own layers. The job starts from the weights of rank 0.
        layers: An ordered list of modules, or of functions that return a module, to use instead of `model`. A layer
            takes and returns a tensor or a tuple of tensors, whose shapes may differ between microbatches. For modules,
            the job starts from the weights of rank 0, however the other ranks were seeded. A function is called on the
            ranks that host the layer, with the RNG seeded from `seed` and the layer's index, so the weights are the
            same in every layout. It may be called several times in a process and must build the same layer each time. A
            parameter or module may appear in any number of layers and is trained as one tied weight; each occurrence
            has its own buffers, such as batch-norm statistics.
        optimizer: A function that takes a list of parameters and returns a torch optimizer, or a list or tuple of them.
            Each rank that has trainable parameters calls it with those parameters in their complete shapes, and the
            list's `named_parameters()` method returns their names. Groups and learning rates may differ between layers.
            The loop may set a group's `lr` before `step.run()`, as a function of the step's number. Results are
            identical in every layout only if the update of one parameter does not depend on the others, so use
            `clip_norm` instead of an optimizer's own clipping (such as LAMB's `max_grad_norm`).
        data: A map-style dataset of `(input, target)` samples; a DataLoader over one; a Hugging Face stream, whose
            rows are stacked into microbatches unless it has called `batch()`; or an iterable of collated
            `(inputs, targets)` microbatches that has `state_dict()` and `load_state_dict()`. A DataLoader's sampler,
            `collate_fn` and workers are used, and its `batch_size` and `pin_memory` are ignored. Pass the same data on
            every rank: the Trainer partitions it, and seeds the random numbers drawn while loading it, regardless of
            how the script was seeded. A batch may also be a dictionary. A `model` is called with all of its entries.
            With `layers`, the target is the entry "labels", "label", "targets" or "target", and the other entries are
            passed to the first layer by the names of its `forward` parameters. If a Hugging Face stream's functions
            and collator keep no state, set `stream.independent_rows = True` after its last transformation: a rank then
            runs its last unbatched `map()` calls and the collator only for its own rows.
        microbatch_size: Samples per microbatch.
        microbatches: Microbatches per step, over all replicas.
        batch_size: Samples per step, over all replicas. It must be a multiple of `microbatch_size`.
        loss: A function of the last layer's output and the target. It returns the mean over the microbatch as a scalar,
            or `(sum, count)` if counts differ between microbatches; the step's loss is then the total sum divided by
            the total count. A step whose total count is 0 is skipped, and its loss is NaN. Optional if `model` returns
            its own loss.
        metrics: A function of the output and the target that returns a dictionary of scalars or `(sum, count)` pairs.
            See `StepResult.metrics`.
        scheduler: A function that takes the optimizer and returns a learning-rate scheduler, which is stepped after
            each optimizer update. With several optimizers, it is called for each, and may return None.
        split_at: Paths or classes of the blocks of `model`. By default, the blocks are the members of its outermost
            ModuleLists or Sequentials.
        dtype: Floating-point type to which each rank converts its own weights of `model`. Buffers keep their type.
        master_weights: Keep a float32 master copy of each trained bfloat16 or float16 parameter. The optimizer updates
            the masters from float32 gradients and has float32 state, and the weights are the rounded masters. With
            `dtype`, the masters start from the model's unrounded values. Snapshots and checkpoints store them as the
            state "fp32", and ZeRO-1 shards them. The next update overwrites any other change to such a weight.
        validation: Validation data, in any form that `data` accepts, or a dictionary of such sets by name. It is
            evaluated inside `step.run()`. The first set's loss ranks the checkpoints.
        validate_every: Steps between validations; 0 disables validation.
        validation_microbatches: A number scores at most that many microbatches, and the job warns once if that leaves
            samples out. An endless stream needs one. By default, each sample of `validation` is scored once. "all"
            also refuses a sampler that repeats samples, and ranks with different data.
        stages: Number of pipeline stages. By default, all ranks form one pipeline.
        replicas: Number of data-parallel replicas. Ranks are numbered `replica * stages + stage`.
        split: Number of layers in each stage. By default, the stages are balanced automatically.
        interleave: Number of pipeline chunks (virtual stages) per rank. By default, the fastest number that fits, or 1
            if the script passes `split` or another schedule than "zero_bubble", or the job may recover inexactly.
        schedule: The pipeline schedule. The default, "zero_bubble", has the order and the bits of "1f1b", and postpones
            the weight gradients of linear layers until a rank would be idle.
        swap: Send every second microbatch through the first two and the last two stages in reverse order, as `holdfast
            run --recovery neighbours+` does. Requires at least 4 stages. On a single rank, `swap` with `stages`
            reproduces the layer order of that many stages.
        shadows: With `swap`, maintain a second copy of the layers before and after the blocks on the adjacent stage.
        blocks: With swapped stages, the indices of the first and the last of the identically shaped layers. Without it,
            every rank calls each function in `layers` once more to find its shapes.
        clip_norm: Clip the global gradient norm to this value.
        autocast: Run the forward pass under autocast with `torch.bfloat16` or `torch.float16`.
        loss_scale: A fixed loss scale, or "dynamic".
        skip_nonfinite: Skip updates whose gradients contain infinities or NaNs. A step with a non-finite loss or
            gradient is first redone, in case the fault was transient. If such a gradient repeats, and neither this nor
            `loss_scale` is set, the job stops. See docs/guides/bad-steps.md.
        spike_factor: Also redo a step whose loss or gradient norm exceeds the median of the last 32 steps by this
            factor.
        on_spike: What to do with a spike that the redo confirms.
        checkpoint_activations: Recompute each layer's activations in the backward pass.
        accumulate: Sum the gradients of each group of this many consecutive microbatches in place. With 1, a rank that
            runs n microbatches holds about log2(n) copies of its gradients. Rounding depends on this number, but not on
            the layout.
        exact: Sum gradients in a fixed tree order. False uses a plain running sum, whose rounding depends on the
            layout. On a GPU, True also turns on torch's deterministic algorithms.
        zero: What to shard over the replicas of each layer, with identical results: 1 the optimizer state, 2 also the
            gradients, 3 also the weights. 2 and 3 need a single stage, which is then the default. The optimizer must
            update each parameter independently, which is tested at startup. Defaults to `holdfast run --zero`, or 0.
        gradient_dtype: `torch.float32` sums 16-bit gradients in float32. By default, sums have the parameter's dtype.
        tensor_parallel: Divide the attention heads, MLPs and experts of `model` over groups of this many consecutive
            ranks. A group then takes the place of one rank in `stages` and `replicas`.
        tensor_slices: Into how many slices those weights are divided: a multiple of `tensor_parallel`, which is the
            default unless a resumed checkpoint has another multiple. Rounding and dropout depend on this number, but
            not on `tensor_parallel`.
        tensor_plan: Module paths, with `*` for an index, and how to slice each: "colwise", "rowwise" or "experts".
            Defaults to the `tp_plan` and `ep_plan` of a transformers model.
        expert_slices: Divide the experts of each block of `model` into this many slices, a divisor of their number.
            Each slice stays on one replica, and tokens are sent to it. Rounding depends on this number, but not on
            the number of ranks. It needs `zero=2`, which is then the default, or `zero=3`, and excludes tensor slices.
        snapshot_every: Steps between in-memory snapshots. A recovery repeats the steps since the last snapshot,
            unless a replica has the state. "auto" chooses the interval with the best expected goodput.
            `holdfast run --snapshot-every` overrides it.
        seed: Seed for the data order, for layer initialisation and for random numbers drawn during training.
        shuffle: Whether to shuffle a map-style dataset.
        state: Further objects to snapshot and restore, by name. Each needs `state_dict()` and `load_state_dict()`.
            Modify them inside layers, the loss, the dataset or a step hook. If the loop advances one after
            `step.run()`, a failure stops the job. A DataLoader's workers see only copies of them.
        device: "cpu" or "cuda". Defaults to a GPU if the host has one.
        tokenizer: A tokenizer or processor with `save_pretrained()`, for the checkpoints and their model folders.
        neighbours: Parameters of `holdfast run --recovery neighbours`. See docs/guides/neighbours.md.
        **unknown: Always an error. It is accepted only to report a misspelt argument as a ConfigError.

    Raises:
        ConfigError: An argument is missing, unknown or invalid, or the model cannot be trained in this layout. Under
            `holdfast run`, the Trainer prints any ConfigError as one line, and the job exits with code 2.
    """

    @marks_default("snapshot_every")
    def __init__(
        self,
        *,
        model: nn.Module | None = None,
        layers: Iterable[nn.Module | Callable[[], nn.Module]] | None = None,
        optimizer: Callable[[NamedParameters], torch.optim.Optimizer | Sequence[torch.optim.Optimizer]] = _REQUIRED,
        data: Any = _REQUIRED,
        microbatch_size: int = _REQUIRED,
        microbatches: int | None = None,
        batch_size: int | None = None,
        loss: Callable[[Any, Any], Any] | None = None,
        metrics: Callable[[Any, Any], Mapping[str, Any]] | None = None,
        scheduler: Callable[[torch.optim.Optimizer], Any] | None = None,
        split_at: str | type[nn.Module] | Sequence[str | type[nn.Module]] | None = None,
        dtype: torch.dtype | None = None,
        master_weights: bool = False,
        validation: Any = None,
        validate_every: int = 0,
        validation_microbatches: int | Literal["all"] | None = None,
        stages: int | None = None,
        replicas: int | None = None,
        split: Sequence[int] | None = None,
        interleave: int | None = None,
        schedule: Literal["zero_bubble", "1f1b", "gpipe"] | None = None,
        swap: bool = False,
        shadows: bool = False,
        blocks: tuple[int, int] | None = None,
        clip_norm: float | None = None,
        autocast: torch.dtype | None = None,
        loss_scale: float | Literal["dynamic"] | None = None,
        skip_nonfinite: bool = False,
        spike_factor: float | None = None,
        on_spike: Literal["apply", "skip", "stop"] = "apply",
        checkpoint_activations: bool = False,
        accumulate: int = 1,
        exact: bool = True,
        zero: int | None = None,
        gradient_dtype: torch.dtype | None = None,
        tensor_parallel: int = 1,
        tensor_slices: int | None = None,
        tensor_plan: Mapping[str, Any] | None = None,
        expert_slices: int | None = None,
        snapshot_every: int | Literal["auto"] = 1,
        seed: int = 0,
        shuffle: bool = True,
        state: Mapping[str, Any] = {},
        device: str | None = None,
        tokenizer: Any = None,
        neighbours: NeighbourOptions = NeighbourOptions(),  # noqa: B008 (frozen)
        **unknown: Never,
    ) -> None:
        self._create({name: value for name, value in locals().items() if name not in ("self", "unknown")} | unknown)

    def _create(self, arguments: Mapping[str, Any]) -> None:
        replay = Replay.from_environment()
        self._session = TrainerSession.from_environment() if replay is None else replay.session
        self._over = NO_STEP
        """A step that was committed before this process joined, and that steps() yields again without training."""
        self._finished = False
        self._closed = False
        """Whether the loop was left, by `break` or by an exception."""
        self._versions: list[int] = []  # Those of the weights after the last step.
        try:
            _check_libraries()
            config = _make_config(arguments)
            self._session.check_faults()
            for_export([config.tokenizer], self._session.trainer, [config.model])
            self._worker = Worker(config, self._session) if replay is None else ReplayWorker(config, replay)
            self._late_changes = LateChanges(self._worker.engine, self._session)
            if (split_model := self._worker.engine.model) is not None:
                split_model.guard.before_takeover = partial(_end_loop, weakref.ref(self._session))
        except ConfigError as error:
            self._session.refuse(error)

    @property
    def rank(self) -> int:
        """This process's rank."""
        return self._session.identity.rank

    @property
    def world_size(self) -> int:
        """Number of ranks at the start of the job. An elastic job numbers additional ranks from this value."""
        worker = self._worker
        return worker.job_ranks if isinstance(worker, ReplayWorker) else self._session.identity.world_size

    @property
    def step(self) -> int:
        """Number of steps committed so far."""
        return self._worker.step

    @property
    def memory(self) -> dict[str, Any]:
        """A dictionary for this rank's loop variables, which is included in every snapshot and checkpoint.

        It may contain numbers, strings, tensors, and lists and dictionaries of these. Create its entries before the
        loop. In a process that resumes from step n, `steps()` yields step n again, so that the loop body can update the
        dictionary from that step's result. That step's `run()` does not train.

        Raises:
            ConfigError: The first access is inside the loop.
        """
        return self._session.guarded(self._worker.engine.loop.values)

    def steps(self, until: int) -> Iterator[Step]:
        """Iterate over the remaining steps of the job. A Trainer supports one such loop.

        A replacement process receives only the steps after the resume point. After the last step, all ranks wait until
        every rank has snapshotted it, so that a reported result cannot be lost. A process that starts after all steps
        are done receives the last step again; its `run()` returns the recorded result without training.

        Args:
            until: Number of the last step, inclusive. The first step is 1.

        Yields:
            Each step in order. Call its `run()` before requesting the next one.

        Raises:
            ConfigError: `steps()` has already been called, the loop body did not call `step.run()`, or it changed a
                weight in place, or an optimizer setting after `step.run()`.
        """
        if self._worker.until:
            self._session.refuse(
                ConfigError("trainer.steps() can be called only once: create another Trainer for another loop")
            )
        self._session.guarded(self._check_model)
        for observer in self._worker.observers:
            until = observer.last_step(until)
        self._worker.until = until
        self._session.guarded(self._session.begin)
        self._session.leave = self._break_off
        self._session.guarded(self._join)
        for observer in self._worker.observers:
            observer.joined()
        self._worker.engine.loop.begin()
        atexit.register(_at_exit, weakref.ref(self._worker), os.getpid())
        runner = os.getpid(), threading.get_ident()
        setup.at_success(partial(_end_with_script, weakref.ref(self), runner))
        try:
            yield from self._remaining_steps()
        except GeneratorExit:
            self._closed = True
            if not sys.is_finalizing() and runner == (os.getpid(), threading.get_ident()) and self._may_end_early():
                self._worker.snapshot_now()
            raise
        if self._worker.early_end.last_step and not self._session.solo:  # The others may be busy after their `break`.
            self._worker.early_end.leave(self.step)
            return
        self._finish()
        for observer in self._worker.observers:
            observer.ended()
        self._session.lease.renew(Phase.USER)

    def _remaining_steps(self) -> Iterator[Step]:
        worker = self._worker
        engine = worker.engine
        if self._session.solo and engine.report is not None:
            worker.until = self.step  # the step at which the other ranks finished
        if self.step >= worker.last_step:
            for observer in worker.observers:
                observer.idle()
            self._session.explain_idle_launch(self.step, f"the loop ends at step {worker.last_step}")
        is_repeated = self.step in (worker.last_step, setup.recalled(self._left_key))
        if (is_repeated and engine.report is not None) or engine.loop.has(self.step):
            self._over = self.step
            self._session.lease.renew(Phase.USER)
            yield from self._body(self.step)
        while self.step < worker.last_step:
            number = self.step + 1
            for observer in worker.observers:
                observer.admitted()
            self._session.lease.renew(Phase.USER)
            self._session.injector.at("user", number)
            for observer in worker.observers:
                observer.resumed()
            yield from self._body(number)
            if self.step < number:
                self._session.refuse(ConfigError(f"step {number} was not run: call step.run() in the loop"))
            self._session.guarded(engine.adjustments.check_after_run)
            self._late_changes.body_ended()

    @property
    def _left_key(self) -> str:
        return f"step in which loop {self._session.trainer} was left"

    def _body(self, number: int) -> Iterator[Step]:
        """If the body raises after run(), a replacement repeats it, so that no error is passed over."""
        try:
            yield Step(self, number)
        except GeneratorExit:
            if not sys.is_finalizing():
                setup.remember(self._left_key, number, at_once=True)
            raise

    def _weight_versions(self) -> list[int]:
        return list(map(attrgetter("_version"), self._worker.engine.state.weights.values()))

    def state_dict(self) -> dict[str, Any]:
        """Return a CPU copy of the complete model's `state_dict()` after the current step.

        Call it inside or after the loop, either on every rank or on rank 0 only.

        Returns:
            The state on rank 0 (on the lowest rank, if an elastic job has lost rank 0), and an empty dictionary on the
            other ranks.

        Raises:
            ConfigError: The Trainer was created with `layers`, its loop has not started, or a later Trainer has taken
                over the model.
        """
        with self._complete_model("state_dict") as model:
            return {} if model is None else copied_state(model)

    def save_pretrained(self, path: str | os.PathLike[str], **options: Any) -> None:
        """Save the complete model after the current step. Only rank 0 (or the lowest remaining rank) writes files.

        Call it inside or after the loop, either on every rank or on rank 0 only.

        Args:
            path: Output folder. Each file is written atomically, and other files in the folder are left in place.
            **options: Passed to the model's own `save_pretrained()`, which transformers and PEFT models have. For any
                other model, the `state_dict()` is written to `model.safetensors`.

        Raises:
            ConfigError: The files cannot be written, or for the same reasons as in `state_dict()`.
        """
        with self._complete_model("save_pretrained") as model:
            if model is not None and not isinstance(self._worker, ReplayWorker):  # the job has written these files
                save_pretrained(model, path, options)

    @contextmanager
    def _complete_model(self, caller: str) -> Iterator[nn.Module | None]:
        worker, model = self._worker, self._worker.engine.model
        self._versions = []  # A recovery may load weights meanwhile.
        try:
            if model is None or worker.gatherer is None:
                raise ConfigError(f"{caller}() needs Trainer(model=...); with layers use final_state() or a checkpoint")
            self._check_model()
            if not worker.engine.begun:
                raise ConfigError(f"{caller}() was called before trainer.steps(): call it inside or after the loop")
            if self._closed and sys.exception() is None and self._may_end_early():
                worker.early_end.leave(self.step)
            collected = Collected() if self._finished else worker.collect()
            if collected is None or not worker.gatherer.asks:
                yield None
                return
            with worker.gatherer.reading(), model.completed(collected):
                model.check_complete()
                yield model.module
        except ConfigError as error:
            self._session.refuse(error)

    def final_state(self) -> dict[str, torch.Tensor]:
        """Return a copy of this rank's weights, buffers and optimizer state.

        Returns:
            Tensors by name: "LAYER.NAME" for weights and buffers, and "LAYER.NAME@STATE" for optimizer state, where
            LAYER is the layer's index. With ZeRO-1, "LAYER.NAME@STATE[START:STOP]" contains this rank's elements in
            row-major order. With ZeRO-3, expert slices or tensor parallelism, weights have parts too, a part may have
            a range for each dim, and the complete shape follows: "LAYER.NAME[0:8,16:32]of[8,32]".
        """
        worker, step = self._worker, self.step
        self._versions = []  # See _complete_model().

        def settle() -> None:  # after a repartition, optimizer state may still be in transit
            worker.advance(step)
            worker.settle()

        if worker.is_moving:
            self._session.guarded(lambda: worker.survive(settle))
            self._session.lease.renew(Phase.USER)
        config = worker.engine.config
        divided = config.shards_weights or config.tensor_parallel > 1
        entries = worker.final_entries or worker.engine.state.entries(gathered=True)
        return {_label(entry, divided=divided): entry.tensor.clone() for entry in entries}

    # ---- internals ----------------------------------------------------------------------------------

    def _check_model(self) -> None:
        if (model := self._worker.engine.model) is not None and model.guard.taken_over:
            raise ConfigError(
                "a later Trainer has taken over this Trainer's model: finish each Trainer before creating the next"
            )

    def _join(self) -> None:
        self._session.rejoin(self._worker, PeerLost("start"))
        self._worker.survive(lambda: self._worker.advance(0))

    def _may_end_early(self) -> bool:
        """Whether the loop stands between two steps. A job that is being stopped continues later, so it has no end."""
        is_between = self.step >= max(1, self._worker.early_end.requested_step)
        return self._session.managed and is_between and not self._finished and not self._session.stopping.is_under_way()

    def _break_off(self) -> None:
        """Finish a loop that the script has left early."""
        self._worker.early_end.leave(self.step)
        if not self.step:
            self._worker.until = 0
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
            self._session.refuse(ConfigError(f"step {number} was run already: call step.run() once per step"))
        if self._finished:
            self._session.refuse(
                ConfigError(
                    f"cannot run step {number} of trainer {self._session.trainer}: a later Trainer has started; use "
                    "Trainers one after the other, not in turns"
                )
            )
        if self._versions and self._versions != self._weight_versions():
            self._session.refuse(
                ConfigError(
                    "the loop has changed a weight in place, which a recovery would miss: do that in the optimizer's "
                    "register_step_post_hook(), or change a copy from trainer.state_dict()"
                )
            )
        if (shards := self._worker.engine.state.shards) is not None and shards.has_written_placeholder():
            self._session.refuse(
                ConfigError(
                    "the loop has written to a weight that zero=3 or expert_slices keeps in shards, so the change "
                    "would be lost: do that in the optimizer's register_step_post_hook()"
                )
            )
        for observer in self._worker.observers:
            observer.step_runs()
        self._worker.early_end.requested(number)
        self._session.stopping.border()
        started = time.monotonic()
        self._session.guarded(lambda: self._worker.engine.adjustments.record_for(number))
        self._worker.engine.loop.capture(number)
        recovered = self._session.guarded(lambda: self._worker.survive(lambda: self._worker.advance(number)))
        self._versions = self._weight_versions()
        self._late_changes.step_ended()
        return self._result(number, started, recovered)

    def _result(self, number: int, started: float, recovered: list[str]) -> StepResult:
        report = self._worker.engine.report
        assert report is not None and report.step == number
        self._session.lease.renew(Phase.USER)
        self._session.stopping.border()  # a step that is never reported does not need a snapshot
        validation = self._worker.engine.validation
        validation_loss, validation_metrics = validation.result(number) if validation is not None else (None, {})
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
            validation_losses=dict(validation.losses) if validation is not None and validation_loss is not None else {},
        )


def _check_libraries() -> None:
    require(TORCH, features.TRAINER)
    if torch.distributed.is_initialized():  # A replaced rank starts alone, so gloo must connect lazily.
        require(TORCH, features.TRAINER_WITH_GROUP)
    if "transformers.modeling_utils" in sys.modules:
        require(TRANSFORMERS, features.TRAINER)


def _end_loop(session: Callable[[], TrainerSession | None]) -> None:
    """Finish a loop that the script broke out of. `session` is a weak reference: a model may outlive its Trainer."""
    if (alive := session()) is not None:
        alive.leave()


def _end_with_script(trainer: Callable[[], Trainer | None], runner: tuple[int, int]) -> None:
    """Finish a loop that a successful script has left early. `runner` is the loop's process and thread."""
    if (alive := trainer()) is not None and runner == (os.getpid(), threading.get_ident()) and alive._may_end_early():
        alive._break_off()


def _at_exit(worker: Callable[[], Worker | None], process: int) -> None:
    """Exit handler for a loop that was not finished. It does nothing in a forked child."""
    if (alive := worker()) is None or os.getpid() != process or alive.session.over:
        return
    if not setup.has_succeeded():  # The script may have caught an error, saved the model, and then failed.
        alive.early_end.leave(0)
        if step := alive.early_end.snapshot_step:
            alive.snapshots.discard(step)
    if alive.gatherer is not None and not hasattr(sys, "last_value"):
        alive.gatherer.linger()


def _label(entry: Entry, *, divided: bool) -> str:
    name = entry.name if entry.state in ("weight", "buffer") else f"{entry.name}@{entry.state}"
    if (region := entry.region) is None:
        return name
    spans = tiles_of(region)[0].box if is_selection(region) else (region,)
    part = ",".join(f"{start}:{stop}" for start, stop in spans)
    return f"{name}[{part}]of[{','.join(map(str, entry.whole or ()))}]" if divided else f"{name}[{part}]"


def _make_config(arguments: Mapping[str, Any]) -> TrainerConfig:
    """Validate the arguments of Trainer. Raises ConfigError, also for missing and unknown ones."""
    try:
        return TrainerConfig(**{name: value for name, value in arguments.items() if value is not _REQUIRED})
    except TypeError as error:
        text = str(error)
        raise ConfigError(f"Trainer: {text.partition('__init__() ')[2] or text}") from None
