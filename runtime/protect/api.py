"""The public interface of `holdfast.protect()`. The implementation is in loop.py."""

import math
import os
from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from types import NoneType
from typing import Any, Literal, SupportsFloat

import torch

from holdfast.proto.errors import ConfigError
from holdfast.proto.recovery.interval import marks_default

from ..base.state.model_configs import is_tokenizer
from . import startup
from .assembly import start_loop
from .loop import ProtectedLoop
from .refusal import refuse
from .snapshot.checkpointing import CheckpointRequest
from .state.found_stages import with_found_stages
from .state.objects import labelled
from .state.stages import with_pipeline


class Protected:
    """The handle that protect() returns: the job's progress, and iterators over the remaining steps.

    Use it from the main thread only. Steps are numbered from 0. After a failure the script restarts from the top, and
    the iterators resume at the first step that has not been committed.

    Under `holdfast run`, a ConfigError is printed as one line and the job exits with code 2.
    """

    def __init__(self, implementation: ProtectedLoop) -> None:
        self._implementation = implementation

    @property
    def step(self) -> int:
        """The number of steps committed so far: 0 at a fresh start."""
        return self._implementation.read_step()

    @property
    def safe_step(self) -> int:
        """The newest step that survives the loss of this host, or of any process in a one-host job; -1 for none."""
        return self._implementation.safe_step

    @property
    def epoch(self) -> int:
        """The epoch of the most recent batch from batches(), counted from 0."""
        return self._implementation.epoch

    @property
    def batch(self) -> int:
        """The index of that batch in its epoch, from 0."""
        return self._implementation.batch

    @property
    def accumulation(self) -> int:
        """The batches that this rank should accumulate for each update.

        It is the `accumulation` that protect() got, or 1. On another number of ranks, it is adjusted so
        that all ranks together have as many batches in an update as when the training began.
        """
        return self._implementation.progress.accumulation

    @property
    def source(self) -> str:
        """Where this process got its state: "fresh", "memory", "parity" (other hosts' memory) or "disk"."""
        return self._implementation.restorer.source

    @property
    def memory(self) -> dict[str, Any]:
        """A dictionary for values that the loop carries from step to step. It is snapshotted with the model.

        It can hold numbers, strings, tensors, and lists and dictionaries of them.
        """
        return self._implementation.progress.memory

    @memory.setter
    def memory(self, values: dict[str, Any]) -> None:
        self._implementation.progress.memory = values

    def batches(self, loader: Iterable[Any], until: int | None = None) -> Iterator[tuple[int, Any]]:
        """Iterate over the remaining steps and their batches. A step is committed when the next one is requested.

        The loader is repeated for as many epochs as needed, with set_epoch() calls for samplers that have it. After a
        failure, iteration resumes at the batch that follows the restored step.

        Args:
            loader: A DataLoader or any other iterable. Inside a loop over epochs(), each epoch may have a new one.
            until: The total number of steps of the job. Omit it inside a loop over epochs(), to iterate over the rest
                of the current epoch.

        Returns:
            An iterator of `(step, batch)` pairs. Its len() is `until`, or else the loader's, also after a restart.

        Raises:
            ConfigError: During iteration, if `until` is missing outside a loop over epochs(), if the script already
                has another training loop or loader, or if the loader is empty or not of the kind that was snapshotted.
        """
        return self._implementation.batches(loader, until)

    def epochs(self, until: int) -> Iterator[int]:
        """Iterate over the unfinished epochs. Call `batches(loader)` inside the loop for each epoch's batches.

        The effects of the code after an epoch's batches, such as validation or a scheduler step, are snapshotted with
        the first step of the next epoch. After a failure before that step, the code runs again from the same state.

        Args:
            until: The total number of epochs of the job.

        Returns:
            An iterator of epoch numbers, counted from 0.
        """
        return self._implementation.epochs(until)

    def steps(self, until: int) -> Iterator[int]:
        """Iterate over the remaining steps, without a loader. A step is committed when the next one is requested.

        Args:
            until: The total number of steps of the job.

        Returns:
            An iterator of step numbers.
        """
        return self._implementation.steps(until)

    def commit(
        self, loss: float | torch.Tensor = math.nan, *, metrics: Mapping[str, SupportsFloat] | None = None
    ) -> None:
        """Mark the current step as complete, and start its snapshot.

        Call this after each step of a loop that uses neither batches() nor steps(). Inside those iterators it is
        optional, and replaces the automatic commit of the step.

        Args:
            loss: The loss to show in `holdfast status`, `holdfast top` and `holdfast report`.
            metrics: Scores of the weights after this step, such as `{"val_loss": 1.9}`. A checkpoint of this step
                records them for `holdfast ckpt merge` and `prune`. If ranks differ, the lowest rank's value counts.
                The report shows rank 0's "grad_norm", its "lr" in place of the optimizer's, and each loss with a word
                such as "val" or "eval" in its name.

        Raises:
            ConfigError: The state contains something that cannot be snapshotted, or a metric is not a single number.
        """
        try:
            numbers = {str(name): float(value) for name, value in dict(metrics).items()} if metrics else {}
        except (TypeError, ValueError, RuntimeError) as error:
            raise ConfigError(f"commit(metrics=...) must map each name to a single number: {error}") from None
        self._implementation.commit(loss.item() if isinstance(loss, torch.Tensor) else loss, numbers)

    def wait_for_copy(self) -> None:
        """Wait until the last committed step is copied, and count the current step as one that updates the weights.

        `optimizer.step()` does this by itself. Call it before an update that runs no Python code, such as each replay
        of a CUDA graph that contains the optimizer, and before capturing such a graph.

        With `every="auto"`, a step that has no snapshot by then gets none. Call end() instead before you change the
        weights after training.
        """
        self._implementation.wait_for_copy()

    def end(self) -> None:
        """Declare that training is over. The last committed step is snapshotted, and later code is not timed.

        The iterators do this when they are exhausted. At a snapshot interval above 1, the weights of an update that has
        not been committed are not snapshotted here. They are saved at the next protect(), or at a successful exit.
        """
        self._implementation.end()


@marks_default("every")
def protect(
    *objects: Any,
    every: int | Literal["auto"] = 1,
    checkpoint_dir: str | os.PathLike[str] | None = None,
    checkpoint_every: int | str | timedelta | None = None,
    checkpoint_compression: Literal["none", "zstd"] = "none",
    skip_nonfinite: bool = False,
    accumulation: int | None = None,
    **named: Any,
) -> Protected:
    """Protect a script's training state, so that after a failure all ranks resume from the last committed step.

    Call this on every rank, after wrapping the model. If the job has already made progress, the objects are
    overwritten with the restored state. The global random generators of Python, numpy, torch and the device are
    protected automatically. Once the loop has ended, a script may call it again to train once more.

    Start the script with `holdfast run`. Under `torchrun --max-restarts` it survives only the death of a process.

    Example:
        ```python
        run = holdfast.protect(model, optimizer, scheduler)
        for step, (x, y) in run.batches(loader, until=10_000):
            loss_fn(model(x), y).backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        ```

    Args:
        *objects: The modules (plain, DDP, FSDP or stages), the optimizers, and anything else with state_dict() and
            load_state_dict(), such as schedulers, scalers, samplers and averages. Random generators of torch, numpy and
            Python, and tensors that change in place, are accepted too. In checkpoints each is named after its class.
            With each `PipelineStage` or `Stage` in place of its module, a pipeline can resume with other stages.
            If its stages are parts of a transformers model, add that model's `config` for the export.
            A tokenizer or processor of transformers is not state, but goes into checkpoints and their model folders.
        every: Steps between snapshots. A failure repeats the steps since the last one. "auto" chooses the interval with
            the best expected goodput, and lets surviving replicas snapshot the last step after a failure.
            `holdfast run --snapshot-every` overrides it.
        checkpoint_dir: A folder that all hosts share, or an s3:// or gs:// URL, for universal checkpoints. They are
            written from memory periodically, at the end, and on SIGTERM, under any launcher or none. A new job resumes
            from the newest one. `holdfast run --checkpoint-dir` overrides it, but `--experiment` does not.
        checkpoint_every: Steps between checkpoints, or a time such as "30m". The default is 1000 steps.
        checkpoint_compression: "zstd" compresses checkpoints without loss. Only Holdfast can then read the weights.
        skip_nonfinite: Skip the update of a step that makes the state non-finite, instead of stopping the job. Under
            `holdfast run` such a step is first redone from the last snapshot, in case the fault was transient.
        accumulation: The batches that the loop accumulates for each update, on the ranks that the training begins
            with. Keeping the global batch on other ranks needs it. The loop must then use `run.accumulation`.
        **named: More objects to protect, each with the name that it has in checkpoints. A rank that lacks one, such as
            an average that only rank 0 keeps, omits it or passes None.

    Returns:
        The handle for the training loop.

    Raises:
        ConfigError: The state cannot be protected. For example, there is no room for two copies of it, an object has no
            state_dict(), or an optimizer has parameters that are in none of the modules. Under `holdfast run`, the
            error is printed as one line and the job exits with code 2.
    """
    given: object = accumulation
    if not isinstance(given, (int, float, str, NoneType)):  # An object to protect, by that name.
        named["accumulation"] = given
        accumulation = None
    if accumulation is not None and (type(accumulation) is not int or accumulation < 1):
        refuse(f"accumulation must be an integer of at least 1, got {accumulation!r}")
    protected = {**labelled(objects), **named}
    tokenizers = [value for value in protected.values() if is_tokenizer(value)]
    protected = {name: one for name, one in protected.items() if not is_tokenizer(one) or hasattr(one, "state_dict")}
    try:
        protected = with_pipeline(protected)
        if startup.is_running():
            protected = with_found_stages(protected)
    except ConfigError as error:
        refuse(str(error))
    disk = CheckpointRequest(checkpoint_dir, checkpoint_every, checkpoint_compression)
    loop = start_loop(
        protected,
        every=every,
        by_script=True,
        disk=disk,
        skip=skip_nonfinite,
        accumulation=accumulation,
        tokenizers=tokenizers,
    )
    return Protected(loop)
