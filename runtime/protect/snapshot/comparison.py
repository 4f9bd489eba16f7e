"""Notes how each step of a script begins, so that a recovery which repeats no finished step has something to compare.

    the batch, the models' inputs, the optimizers' settings ──▶ samples ──▶ StepNotes ── first commit ──▶ Compared

On an accelerator the samples are ready only when the device has reached them. A thread waits for that, so the training
loop does not. Invariant: the notes are used only through `_in_order`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import Any, Final

from torch import nn
from torch.utils.hooks import RemovableHandle

from holdfast.proto.messages.fingerprint import BATCH, INPUTS, OPTIMIZER_SETTINGS
from holdfast.proto.messages.rank import Form

from ...device.backend import Device
from ...rank.session import Session
from ...snapshot.fingerprints import sample_data, settings_digest
from ...snapshot.step_notes import StepNotes
from ..state.script_state import ScriptState
from .input_hooks import watch_inputs

CALLS_MAX: Final = 4
"""Only this many batches and model calls of a step are sampled."""


class StepComparison:
    """One rank's notes of its steps. Main thread only."""

    def __init__(self, state: ScriptState, session: Session, device: Device, *, enabled: bool, passive: bool) -> None:
        """Data is noted only with `passive` verification. Otherwise a recovery recomputes a finished step."""
        self._state = state
        self._session = session
        self._device = device
        self._enabled = enabled
        self._notes_data = enabled and passive
        identity = session.identity
        self._notes = StepNotes(session.lease.page, (session.trainer, identity.rank, identity.world_size))
        waits = self._notes_data and device.mark() is not None
        self._thread = ThreadPoolExecutor(1, "holdfast-notes") if waits else None
        self._hooks: list[RemovableHandle] = []
        self._calls = Counter[str]()
        self._announced = (
            0  # The last step whose start the loop has announced. A loop of commit() calls announces none.
        )
        self._awaited = 0  # The report of the recovery waits for this step.

    def attach(self, models: Iterable[nn.Module]) -> None:
        """Begin to observe the inputs of these models."""
        if self._notes_data:
            self._hooks = watch_inputs([*models, *self._state.replicated], self._on_inputs)

    def detach(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    def resume(self, formed: Form) -> bool:
        """Begin a generation, and return whether it will report a comparison of its first step."""
        step = formed.resume_step
        redoes = max((formed.suspect_step, *formed.skipped_steps)) > step  # The redo of a bad step should differ.
        self._in_order(partial(self._notes.resume, step, comparable=step > 0 and not redoes))
        self._calls.clear()
        self._awaited = step + 1 if self._enabled and step else 0
        return bool(self._awaited)

    def step_begins(self) -> None:
        """Call before the loop's body. What the script computes between two steps may not be repeated."""
        self._announced = self._state.step + 1
        self._calls.clear()

    def note_batch(self, batch: Any) -> None:
        """Note a batch of the current step."""
        if self._notes_data:
            self._note_data(BATCH, batch)

    def _on_inputs(self, model: nn.Module, inputs: Any) -> None:
        in_step = self._announced == self._state.step + 1 if self._announced else model.training
        if not in_step:
            return
        if self._calls[INPUTS] < CALLS_MAX:
            self._note({OPTIMIZER_SETTINGS: settings_digest(self._state.param_groups)}.copy)
        self._note_data(INPUTS, inputs)

    def _note_data(self, part: str, data: Any) -> None:
        self._calls[part] += 1
        if self._calls[part] <= CALLS_MAX:
            with suppress(RuntimeError):  # A tensor inside a transform such as vmap() has no readable memory.
                self._note(sample_data(part, data, self._device))

    def _note(self, digests: Callable[[], dict[str, int]]) -> None:
        step = self._state.step + 1
        self._in_order(lambda: self._notes.note(step, digests()))

    def committing(self) -> None:
        """End the current step. Report its comparison if it is the first after a recovery, or if it differs."""
        step = self._state.step + 1
        generation = self._session.generation
        is_awaited = step == self._awaited
        self._calls.clear()

        def report() -> None:
            compared = self._notes.finish(generation, step)
            if is_awaited or compared.different:
                self._session.send(compared)

        self._in_order(report)

    def _in_order(self, call: Callable[[], None]) -> None:
        if self._thread is None:
            call()
        else:
            self._thread.submit(call)
