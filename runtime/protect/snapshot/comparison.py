"""Notes how each step of a script begins, so that a recovery which repeats no finished step has something to compare.

    the batch, the models' inputs, the optimizers' settings ──▶ samples ──▶ StepNotes ── first commit ──▶ Compared
    unprotected state, before, in and after the step       ──▶ digests ──┘

On an accelerator the samples are ready only when the device has reached them. A thread waits for that, so the training
loop does not. Invariant: the notes are used only through `_in_order`.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from torch import nn
from torch.utils.hooks import RemovableHandle

from holdfast.proto.messages.fingerprint import BATCH, INPUTS, OPTIMIZER_SETTINGS, Compared
from holdfast.proto.messages.rank import Form

from ...base.device.backend import Device
from ...base.device.determinism import is_repeatable
from ...base.device.streams import polling_thread
from ...base.objects.findings import DoubtedState
from ...base.objects.protection import Protection
from ...base.rank.session import Session
from ...base.snapshot.fingerprints import sample_data, settings_digest
from ...base.snapshot.step_notes import StepNotes
from ..state.script_state import ScriptState
from .input_hooks import watch_inputs

CALLS_MAX: Final = 4
"""Only this many batches and model calls of a step are sampled."""
_MOMENT: Final = "\0"
"""Separates the name of unprotected state from the moment of the step at which it was noted."""


class StepComparison:
    """One rank's notes of its steps. Main thread only."""

    def __init__(self, state: ScriptState, session: Session, device: Device, *, enabled: bool, passive: bool) -> None:
        """Data is noted only with `passive` verification. Otherwise a recovery recomputes a finished step."""
        self._state = state
        self._session = session
        self._device = device
        self._enabled = enabled
        self.is_wanted = True
        """Whether a recovery may compare the current step. Otherwise nothing of it is noted."""
        self._notes_data = enabled and passive
        identity = session.identity
        self._notes = StepNotes(session.lease.page, (session.trainer, identity.rank, identity.world_size))
        waits = self._notes_data and device.mark() is not None
        self._thread = polling_thread("holdfast-notes", device.device) if waits else None
        self._hooks: list[RemovableHandle] = []
        self._protection: Callable[[], Protection] = Protection
        self._doubted = DoubtedState()
        self._located: list[str] = []
        self._calls = Counter[str]()
        self._announced = (
            0  # The last step whose start the loop has announced. A loop of commit() calls announces none.
        )
        self._awaited = 0  # The report of the recovery waits for this step.

    @property
    def has_noise(self) -> bool:
        """Whether a recomputed step may have other bits although nothing is lost."""
        return not is_repeatable(self._device.device)

    def attach(self, models: Iterable[nn.Module], protection: Callable[[], Protection]) -> None:
        """Begin to observe the inputs of these models, and the state outside the `protection`."""
        self._protection = protection
        if self._notes_data:
            self._hooks = watch_inputs([*models, *self._state.replicated], self._on_inputs)

    def detach(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    def resume(self, formed: Form) -> bool:
        """Begin a generation, and return whether it will report a comparison of its first step."""
        step = formed.resume_step
        bad_steps = (formed.suspect_step, *formed.skipped_steps, *(skip.step for skip in formed.skips))
        redoes = max(bad_steps) > step  # The redo of a bad step should differ.
        self._in_order(partial(self._notes.resume, step, comparable=step > 0 and not redoes))
        self._calls.clear()
        self._awaited = step + 1 if self._enabled and step else 0
        return bool(self._awaited)

    def step_begins(self) -> None:
        """Call before the loop's body. What the script computes between two steps may not be repeated."""
        self._announced = self._state.step + 1
        self._calls.clear()
        self._locate_state()
        self._note_state("start")

    def note_batch(self, batch: Any) -> None:
        """Note a batch of the current step."""
        if self._notes_data:
            self._note_data(BATCH, batch)

    def note_parts(self, digests: Callable[[], dict[str, int]]) -> None:
        """Note further parts of the current step's data."""
        if self._notes_data:
            self._note(digests)

    def _on_inputs(self, model: nn.Module, inputs: Any) -> None:
        in_step = self._announced == self._state.step + 1 if self._announced else model.training
        if not (in_step and self.is_wanted):
            return
        if not self._calls[INPUTS]:
            self._note_state("call")
        if self._calls[INPUTS] < CALLS_MAX:
            self._note({OPTIMIZER_SETTINGS: settings_digest(self._state.param_groups)}.copy)
        self._note_data(INPUTS, inputs)

    def _note_data(self, part: str, data: Any) -> None:
        self._calls[part] += 1
        if self._calls[part] <= CALLS_MAX:
            with suppress(RuntimeError):  # A tensor inside a transform such as vmap() has no readable memory.
                self._note(sample_data(part, data, self._device))

    def _locate_state(self) -> None:
        """Search when more state is in doubt, and in a recovery's first step, which may create that state."""
        names = self._state.outside.names
        if self._enabled and names and (names != self._located or self._state.step + 1 == self._awaited):
            self._located = list(names)
            self._doubted = self._state.outside.locate(self._protection())

    def _note_state(self, moment: str) -> None:
        if not self.is_wanted:
            return
        if digests := {f"{name}{_MOMENT}{moment}": digest for name, digest in self._doubted.digests().items()}:
            self._note(digests.copy)

    def _note(self, digests: Callable[[], dict[str, int]]) -> None:
        step = self._state.step + 1
        self._in_order(lambda: self._notes.note(step, digests()))

    def committing(self) -> None:
        """End the current step. Report its comparison if it is the first after a recovery, or if it differs."""
        if not self.is_wanted:
            return
        step = self._state.step + 1
        generation = self._session.generation
        is_awaited = step == self._awaited
        self._calls.clear()
        self._locate_state()
        self._note_state("end")
        sources = self._doubted.data_sources

        # Nondeterministic kernels change the weights in the first step, and a later one's inputs may depend on those.
        is_comparable = is_awaited or not self.has_noise

        def report() -> None:
            compared = self._notes.finish(generation, step)
            if not is_comparable:
                return
            compared = _with_state_apart(compared) if is_awaited or compared.different else compared
            if is_awaited or compared.different:
                self._session.send(replace(compared, data_sources=sources))

        self._in_order(report)

    def _in_order(self, call: Callable[[], None]) -> None:
        if self._thread is None:
            call()
        else:
            self._thread.submit(call)


def _with_state_apart(compared: Compared) -> Compared:
    """Judge unprotected state by the last moment that both processes have noted: a script may set it in the step."""
    is_equal = {}
    for moment in ("start", "call", "end"):
        for part in (*compared.equal, *compared.different):
            if part.endswith(_MOMENT + moment):
                is_equal[part.partition(_MOMENT)[0]] = part in compared.equal
    return replace(
        compared,
        equal=tuple(part for part in compared.equal if _MOMENT not in part),
        different=tuple(part for part in compared.different if _MOMENT not in part),
        equal_state=tuple(name for name, equal in is_equal.items() if equal),
        other_state=tuple(name for name, equal in is_equal.items() if not equal),
    )
