"""Notes each step of a script, and has the first steps after a restore judged before their results can be saved.

    the batch, the models' inputs ──▶ the rates and gradients ──▶ the update ──▶ the commit ──▶ the fingerprint
                                                 judged ─────┘       judged, Compared ─┘            judged ─┘

On an accelerator the samples are ready only when the device has reached them. A thread waits for that, so the training
loop does not, except in the judged steps. Invariant: the notes are used only through `_in_order`, or once that is idle.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

from torch import nn
from torch.utils.hooks import RemovableHandle

from holdfast.proto.messages.fingerprint import (
    BATCH,
    COMPARED_STEPS,
    GENERATORS,
    GRADIENT_SUMS,
    GRADIENTS,
    INPUTS,
    OPTIMIZER_SETTINGS,
    RATES,
    Compared,
)
from holdfast.proto.messages.rank import Form
from holdfast.proto.recovery.disputes import Level, Verdict

from ...base.device.backend import Device, is_capturing
from ...base.device.determinism import is_repeatable
from ...base.device.streams import polling_thread
from ...base.objects.findings import DoubtedState
from ...base.objects.protection import Protection
from ...base.rank.session import Session
from ...base.recovery.judge import Judge
from ...base.snapshot.fingerprints import Digests, sample_data, sample_gradients, settings_digest
from ...base.snapshot.step_notes import StepNotes
from ..state.script_state import ScriptState
from .input_hooks import TrainingHook, watch_inputs

CALLS_MAX: Final = 4
"""Only this many batches and model calls of a step are sampled."""
_MOMENT: Final = "\0"
"""Separates the name of unprotected state from the moment of the step at which it was noted."""
_MOMENTS: Final = ("start", "call", "end")


class StepComparison:
    """One rank's notes of its steps. Main thread only."""

    def __init__(self, state: ScriptState, session: Session, device: Device, *, enabled: bool, passive: bool) -> None:
        """Data is reported only with `passive` verification. Otherwise a recovery recomputes a finished step."""
        self._state = state
        self._session = session
        self._device = device
        self._enabled = enabled
        self._passive = passive
        self.is_wanted = True
        """Whether a recovery may compare the current step. Otherwise nothing of it is noted."""
        self.follows_snapshot = True
        """Whether it is among the first steps that a recovery from the last snapshot would compute."""
        self.has_equal_data = False
        """Whether the current step is known to have read the same data as its first computation."""
        identity = session.identity
        self._notes = StepNotes(session.lease.page, (session.trainer, identity.rank, identity.world_size))
        self.judge = Judge(session, self._notes)
        waits = enabled and device.mark() is not None
        self._thread = polling_thread("holdfast-notes", device.device) if waits else None
        self._input_hook = TrainingHook(self._on_inputs)
        self._hooks: list[RemovableHandle] = []
        self._protection: Callable[[], Protection] = Protection
        self._doubted = DoubtedState()
        self._located: list[str] = []
        self._calls = Counter[str]()
        self._announced = 0  # The last step whose start the loop has announced. A loop of commit() calls has none.
        self._awaited = 0  # The report of the recovery waits for this step.
        self._judged_updates = 0  # that are still to come
        self._unproven: list[str] = []  # Essential state that no snapshot has, and that the script may have restored.

    @property
    def has_noise(self) -> bool:
        """Whether a recomputed step may have other bits although nothing is lost."""
        return not is_repeatable(self._device.device)

    @property
    def _is_approximate(self) -> bool:
        return self.has_noise or bool(self._state.rounding)

    def attach(self, models: Iterable[nn.Module], protection: Callable[[], Protection]) -> None:
        """Begin to observe the inputs of these models, and the state outside the `protection`."""
        self._protection = protection
        if self._enabled and self._passive:
            self._hooks = watch_inputs([*models, *self._state.replicated], self._input_hook)

    def want(self, *, is_wanted: bool, follows_snapshot: bool) -> None:
        """Set the attributes with these names for the next step."""
        self.is_wanted = self._input_hook.is_on = is_wanted
        self.follows_snapshot = follows_snapshot

    def detach(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks:
            hook.remove()

    def resume(self, formed: Form, *, is_resized: bool) -> bool:
        """Begin a generation, and return whether it will report a comparison of its first step."""
        step = formed.resume_step
        bad_steps = (formed.suspect_step, *formed.skipped_steps, *(skip.step for skip in formed.skips))
        should_differ = max(bad_steps) > step or formed.replicas_differ or bool(formed.inexact) or is_resized
        self._await_notes()
        self._notes.resume(step, comparable=step > 0 and not should_differ)
        self.judge.resume(step)
        self._calls.clear()
        self._awaited = step + 1 if self._enabled and step else 0
        self._judged_updates = COMPARED_STEPS if self._awaited else 0
        self._unproven = self._state.outside.essential if step else []
        return bool(self._awaited)

    # ---- the moments of a step ------------------------------------------------------------------------

    def step_begins(self) -> None:
        """Call before the loop's body. What the script computes between two steps may not be repeated."""
        self._announced = self._state.step + 1
        if self.is_wanted:
            self._calls.clear()
            self._locate_state()
            self._note_state("start")

    def note_batch(self, batch: Any) -> None:
        """Note a batch of the current step."""
        self._note_data(BATCH, batch)

    def note_parts(self, digests: Digests) -> None:
        """Note further parts of the current step's data."""
        self._note(digests, reported=self._passive)

    def _on_inputs(self, model: nn.Module, inputs: Any) -> None:
        in_step = self._announced == self._state.step + 1 if self._announced else model.training
        if not in_step:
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
                self._note(sample_data(part, data, self._device), reported=self._passive)

    def updating(self) -> None:
        """Call before an update, while the state is still that of the last commit."""
        if not (self._enabled and self.follows_snapshot):
            return
        self._calls[RATES] += 1
        if self._calls[RATES] > 1 or is_capturing():
            return
        groups = self._state.param_groups
        self._note({RATES: settings_digest(groups)}.copy, reported=False)
        parameters = max((group["params"] for group in groups), key=len, default=())
        self._note(sample_gradients(parameters, self._device, has_noise=self._is_approximate), reported=False)
        self._judge(self._state.step + 1)

    def committing(self) -> None:
        """End the current step. Report its comparison if it is the first after a recovery, or if it differs."""
        step = self._state.step + 1
        if self.is_wanted or self._state.outside.names or self._located:
            self._locate_state()
            self._state.outside.digests = self._doubted.digests()
        if not self.is_wanted:
            return
        generation = self._session.generation
        is_awaited = step == self._awaited
        self._calls.clear()
        self._note_state("end")
        self._judge(step)
        self._require_state(is_final=True)
        sources = self._doubted.data_sources
        noise = self.judge.noise

        # Nondeterministic kernels change the weights in the first step, and a later one's inputs may depend on those.
        is_comparable = is_awaited or not (self.has_noise or noise < Level.END)

        def report() -> None:
            compared = self._notes.finish(generation, step)
            if not is_comparable:
                return
            compared = _with_state_apart(compared) if is_awaited or compared.different else compared
            different = tuple(part for part in compared.different if Level.of(part) < noise)
            if is_awaited or different:
                self._session.send(replace(compared, different=different, data_sources=sources))

        self._in_order(report)

    def finished(self, step: int, parts: Digests) -> None:
        """Note the fingerprint of an update that has been counted, and that no snapshot has yet."""
        is_approximate = self._is_approximate

        def note() -> None:
            for part, digest in parts().items():
                is_result = Level.of(part) is Level.RESULTS or part == OPTIMIZER_SETTINGS
                if is_result and (part == GENERATORS or not is_approximate):
                    self._notes.note(step, {f"{part} after the step": digest}, reported=False, lasting=True)

        self._in_order(note)
        self._judge(step)
        self._in_order(partial(self._notes.finish, 0, step))
        if self._judged_updates:
            has_diverged = is_approximate or self.judge.noise < Level.END
            self._judged_updates = 0 if has_diverged else self._judged_updates - 1
            if not self._judged_updates:
                self._in_order(partial(self._notes.withhold_after, step))

    def _judge(self, step: int) -> None:
        if not self._judged_updates:
            return
        self._await_notes()
        verdicts = {part: one for part, one in self._notes.verdicts(step).items() if _MOMENT not in part}
        equal = {Level.of(part) for part, verdict in verdicts.items() if verdict is Verdict.EQUAL}
        if self._is_approximate and Level.BATCH in equal:  # Kernels may have computed the inputs from the batch.
            verdicts.pop(INPUTS, None)
        self.judge.decide(step, verdicts)
        self.has_equal_data = any(verdicts.get(part) is Verdict.EQUAL for part in (INPUTS, GRADIENTS, GRADIENT_SUMS))

    # ---- state that no snapshot includes --------------------------------------------------------------

    def first_step_begins(self) -> None:
        """Stop the job unless the script has restored its essential state itself, or a comparison may yet show that."""
        if self._unproven:
            self._locate_state()
            stored = self._state.outside.digests
            same = {name for name, digest in self._doubted.digests().items() if stored.get(name) == digest}
            self._unproven = [name for name in self._unproven if name not in same]
            self._require_state(is_final=False)

    def _require_state(self, *, is_final: bool) -> None:
        if not self._unproven:
            return
        self._await_notes()
        step = self._state.step + 1
        verdicts = self._notes.verdicts(step)
        lost = []
        for name in self._unproven:
            parts = [f"{name}{_MOMENT}{moment}" for moment in _MOMENTS]
            if is_final:
                seen = [verdicts[part] for part in parts if verdicts.get(part, Verdict.UNKNOWN) is not Verdict.UNKNOWN]
                lost += [] if seen[-1:] == [Verdict.EQUAL] else [name]
            elif not any(self._notes.expects(step, part) for part in parts):
                lost.append(name)
        self._unproven = [] if is_final else [name for name in self._unproven if name not in lost]
        if lost:
            self._session.require(self._state.step, f"not included in any snapshot: {'; '.join(lost)}")
            self._state.outside.forget(lost)

    def _locate_state(self) -> None:
        """Search when more state is in doubt, and in a recovery's first step, which may create that state."""
        names = self._state.outside.names
        if names and (names != self._located or self._state.step + 1 == self._awaited):
            self._located = list(names)
            self._doubted = self._state.outside.locate(self._protection())

    def _note_state(self, moment: str) -> None:
        if digests := {f"{name}{_MOMENT}{moment}": digest for name, digest in self._doubted.digests().items()}:
            self._note(digests.copy)

    def _note(self, digests: Digests, *, reported: bool = True) -> None:
        step = self._state.step + 1
        lasting = self.follows_snapshot
        if self._enabled:
            self._in_order(lambda: self._notes.note(step, digests(), reported=reported, lasting=lasting))

    def _in_order(self, call: Callable[[], object]) -> None:
        if self._thread is None:
            call()
        else:
            self._thread.submit(call)

    def _await_notes(self) -> None:
        if self._thread is not None:
            self._thread.submit(int).result()


def _with_state_apart(compared: Compared) -> Compared:
    """Judge unprotected state by the last moment that both processes have noted: a script may set it in the step."""
    is_equal = {}
    for moment in _MOMENTS:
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
