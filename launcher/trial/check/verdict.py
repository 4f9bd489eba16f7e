"""The result of `holdfast check`, as text and as JSON. No I/O."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from holdfast.proto.faults import ScriptedFault
from holdfast.proto.phrases import listed
from holdfast.proto.trace import GENERATORS_NAME, KIND_NAMES, variable_name

from ..comparison import Divergence
from ..faults.scripted import EPOCH_END, SAVE
from .diagnosis import Determinism, LostVariable, Reproduction

NAMES_SHOWN: Final = 4
CAUSES_SHOWN: Final = 8
GENERATORS: Final = {"python": "Python's random", "numpy": "numpy.random", "torch": "torch's default generator"}
SEED_ADVICE: Final = (
    "Seed every generator that training uses, and call torch.use_deterministic_algorithms(True) on a GPU. Also look "
    "for a dependence on the time, on the order of a set, or on files that an earlier run has written."
)
PROTECT_ADVICE: Final = (
    "Pass modules, optimizers, schedulers, random generators and objects with state_dict() to protect() or to the "
    "framework's entry point. Keep numbers, tensors and lists in run.memory. With a Trainer use state= and "
    "trainer.memory. With --protect, keep all of these in attributes of a callback or of the model instead."
)
NO_CAUSE: Final = (
    "None of the script's variables explains it. Look for state in a library, in a data loader's workers or in a file, "
    "and for a load_state_dict() that does not restore everything."
)


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckVerdict:
    """The combined result of the runs."""

    ranks: int
    determinism: Determinism
    kills: Sequence[ScriptedFault] = ()
    """The kills that fired."""
    events: Mapping[str, int | None] = field(default_factory=dict)
    """See kills_after_events()."""
    reproduction: Reproduction | None = None
    """None if the script is neither deterministic nor merely noisy, because a recovery then has no reference."""
    failure: str = ""
    """The end of the log, if the run with kills failed."""

    @property
    def passed(self) -> bool:
        """Whether recovery has been checked, and no difference found."""
        return self.reproduction is not None and self.reproduction.is_equal and not self.failure

    def causes(self) -> Sequence[LostVariable]:
        """The variables that probably explain a failed recovery, most likely first."""
        killed = self.reproduction
        if killed is None or self.passed:
            return ()
        if killed.tensors is None and killed.state is None and killed.lost_results:
            return killed.lost_results
        return killed.lost

    def notes(self) -> list[str]:
        """Differences that do not affect the verdict."""
        killed = self.reproduction
        if killed is None:
            return []
        notes = []
        effect = "without effect on these steps"
        if self.determinism.is_noisy:
            effect = "with an effect that the noise may hide"
            notes.append("not deterministic, so not compared: the weights and optimizer state after a repeated step")
            if not killed.repeats_loss:
                notes.append("not compared: the first loss after a restart, because no step was computed twice")
        volatile = sorted(name for name in self.determinism.volatile if not name.startswith(f"{GENERATORS_NAME}."))
        if volatile:
            notes.append(
                f"not compared, because the two uninterrupted runs differ in them: {listed(volatile, NAMES_SHOWN)}"
            )
        if self.determinism.unseeded:
            notes.append(f"not seeded, {effect}: {_generators(self.determinism)}")
        if killed.tensors is not None or killed.state is not None:
            return notes
        if killed.logged:
            notes.append(f"different after a kill, {effect}: {listed(killed.logged, NAMES_SHOWN)}")
        others = [variable for variable in killed.lost if variable not in self.causes()]
        lost = [variable_name(variable.key) for variable in others if variable.own and variable.lasting]
        if lost:
            names = listed(lost, CAUSES_SHOWN)
            notes.append(f"lost at a restart, {effect}: {names}. Protect any that later steps depend on")
        return notes

    def lines(self) -> Iterator[str]:
        """Yield the report as lines of text."""
        yield from self._determinism_lines()
        yield from self._recovery_lines()
        yield from self._event_lines()
        yield from (f"note: {note}" for note in self.notes())

    def _killed_after(self) -> dict[str, int | None]:
        fired = {kill.step for kill in self.kills}
        return {event: step if step in fired else None for event, step in self.events.items()}

    def _event_lines(self) -> Iterator[str]:
        if reached := [f"{event} (in step {step})" for event, step in self._killed_after().items() if step]:
            yield f"killed after: {', '.join(reached)}"
        if missed := [event for event, step in self.events.items() if step is None]:
            yield f"not checked: a kill after {' or '.join(missed)}, which these steps did not reach; raise --steps"

    def _determinism_lines(self) -> Iterator[str]:
        unbroken = self.determinism
        if unbroken.is_equal:
            ranks = f"{self.ranks} rank{'s' * (self.ranks != 1)}"
            yield f"deterministic: yes (two uninterrupted runs of {unbroken.last_steps[0]} steps on {ranks} are equal)"
            return
        yield "deterministic: NO"
        if unbroken.tensors is not None:
            yield f"  Two uninterrupted runs differ {_where(unbroken.tensors)}"
        else:
            yield "  One uninterrupted run ended after {} steps, the other after {}.".format(*unbroken.last_steps)
        if unbroken.unseeded and not unbroken.is_noisy:
            yield f"  Not seeded: {_generators(unbroken)}"
        yield f"  {SEED_ADVICE}"

    def _recovery_lines(self) -> Iterator[str]:
        killed = self.reproduction
        if killed is None:
            yield "recovery reproduces it: not checked, because there is no repeatable run to compare with"
            return
        kills = ", ".join(f"rank {kill.rank} in step {kill.step}" for kill in self.kills) or "no rank"
        if not self.passed:
            yield f"recovery reproduces it: NO (killed {kills})"
            yield from self._difference_lines(killed)
        elif self.determinism.is_noisy:
            yield f"recovery reproduces it: yes, as far as it is repeatable (killed {kills})"
            loss = ", the first loss" if killed.repeats_loss else ""
            yield f"  Equal after each restart: the restored state, all repeatable protected state{loss}"
        else:
            yield f"recovery reproduces it: yes (killed {kills})"

    def _difference_lines(self, killed: Reproduction) -> Iterator[str]:
        if killed.tensors is not None:
            yield f"  Training differs {_where(killed.tensors)}"
        if killed.state is not None and (killed.tensors is None or killed.state.step <= killed.tensors.step):
            yield f"  Protected state differs {_where(killed.state)}"
        if self.failure:
            yield "  The run with kills failed. Its log ends with:"
            yield from (f"    | {line}" for line in self.failure.splitlines())
        elif len(set(killed.last_steps)) > 1:
            yield "  The uninterrupted run ended after {} steps, the run with kills after {}.".format(
                *killed.last_steps
            )
        elif killed.tensors is None and killed.state is None:
            kinds = {variable.kind for variable in killed.lost_results}
            if kinds - {"scheduler"}:
                yield "  Unprotected weights or optimizer state differ at the end."
            if "scheduler" in kinds:
                yield "  A scheduler is not protected, so the learning rates would differ after these steps."
        if causes := self.causes():
            yield "  Likely cause: a restart loses these variables."
            yield from (f"    {_described(cause)}" for cause in causes[:CAUSES_SHOWN])
            if len(causes) > CAUSES_SHOWN:
                yield f"    and {len(causes) - CAUSES_SHOWN} more (--json lists all)"
            yield f"  {PROTECT_ADVICE}"
        elif not self.failure:
            yield f"  {NO_CAUSE}"

    def as_json(self) -> dict[str, Any]:
        """Return the report as JSON-compatible values."""
        killed = self.reproduction
        first = self.determinism.tensors
        if killed is not None:
            first = killed.tensors or killed.state or first
        fields = ("name", "scope", "kind", "rank", "step", "unbroken", "restarted")
        return {
            "passed": self.passed,
            "deterministic": self.determinism.is_equal,
            "reproduced": None if killed is None else self.passed,
            "steps": self.determinism.last_steps[0],
            "ranks": self.ranks,
            "kills": [{"rank": kill.rank, "step": kill.step} for kill in self.kills],
            "killed_after": {"save": self._killed_after().get(SAVE), "epoch": self._killed_after().get(EPOCH_END)},
            "resumed_from": [] if killed is None else list(killed.resumed_from),
            "difference": None if first is None else asdict(first),
            "causes": [{name: getattr(cause, name) for name in fields} for cause in self.causes()],
            "unseeded": [_generator(name) for name in self.determinism.unseeded],
            "failure": self.failure or None,
            "notes": self.notes(),
        }


def _where(divergence: Divergence) -> str:
    trainer = f" of Trainer {divergence.trainer}" if divergence.trainer > 1 else ""
    return f"from step {divergence.step}{trainer} on rank {divergence.rank}: {listed(divergence.names, NAMES_SHOWN)}"


def _generator(name: str) -> str:
    prefix, dot, which = name.partition(".")
    return GENERATORS.get(which, f"torch's {which} generator") if dot and prefix == GENERATORS_NAME else name


def _generators(determinism: Determinism) -> str:
    return listed([_generator(name) for name in determinism.unseeded], CAUSES_SHOWN)


def _described(variable: LostVariable) -> str:
    name = variable_name(variable.key)
    kind = f" ({KIND_NAMES[variable.kind]})" if variable.kind in KIND_NAMES else ""
    if variable.restarted is None or variable.unbroken is None:
        return f"{name}{kind}"
    return f"{name}: {variable.restarted} instead of {variable.unbroken} after step {variable.step}"
