"""The result of `holdfast check`, as text and as JSON. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

from holdfast.proto.faults import ScriptedFault
from holdfast.proto.trace import GENERATORS_NAME, KIND_NAMES

from .compare import Determinism, Divergence, LostVariable, Reproduction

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
    reproduction: Reproduction | None = None
    """None if the script is not deterministic, because a recovery then has no reference."""
    failure: str = ""
    """The end of the log, if the run with kills failed."""

    @property
    def passed(self) -> bool:
        """Whether the script is deterministic and recovery reproduces it."""
        return self.reproduction is not None and self.reproduction.holds and not self.failure

    def causes(self) -> Sequence[LostVariable]:
        """The variables that probably explain a failed recovery, most likely first."""
        found = self.reproduction
        if found is None or self.passed:
            return ()
        if found.tensors is None and found.state is None and found.lost_results:
            return found.lost_results
        return found.lost

    def notes(self) -> list[str]:
        """Differences that do not affect the verdict."""
        found, notes = self.reproduction, []
        volatile = sorted(name for name in self.determinism.volatile if not name.startswith(f"{GENERATORS_NAME}."))
        if self.determinism.holds and volatile:
            notes.append(f"not compared, because the two uninterrupted runs differ in them: {_listed(volatile)}")
        if self.determinism.holds and self.determinism.unseeded:
            notes.append(f"not seeded, without effect on these steps: {_generators(self.determinism)}")
        if found is None or found.tensors is not None or found.state is not None:
            return notes
        if found.logged:
            notes.append(f"different after a kill, without effect on these steps: {_listed(found.logged)}")
        if lost := [_name(one) for one in found.lost if one.own and one.lasting and one not in self.causes()]:
            notes.append(
                f"lost at a restart, without effect on these steps: {_listed(lost, CAUSES_SHOWN)}. Protect any that "
                "later steps depend on"
            )
        return notes

    def lines(self) -> Iterator[str]:
        """Yield the report as lines of text."""
        yield from self._determinism_lines()
        yield from self._recovery_lines()
        yield from (f"note: {note}" for note in self.notes())

    def _determinism_lines(self) -> Iterator[str]:
        found = self.determinism
        if found.holds:
            ranks = f"{self.ranks} rank{'s' * (self.ranks != 1)}"
            yield f"deterministic: yes (two uninterrupted runs of {found.last_steps[0]} steps on {ranks} are equal)"
            return
        yield "deterministic: NO"
        if found.tensors is not None:
            yield f"  Two uninterrupted runs differ {_where(found.tensors)}"
        else:
            yield "  One uninterrupted run ended after {} steps, the other after {}.".format(*found.last_steps)
        if found.unseeded:
            yield f"  Not seeded: {_generators(found)}"
        yield f"  {SEED_ADVICE}"

    def _recovery_lines(self) -> Iterator[str]:
        found = self.reproduction
        if found is None:
            yield "recovery reproduces it: not checked, because there is no repeatable run to compare with"
            return
        kills = ", ".join(f"rank {kill.rank} in step {kill.step}" for kill in self.kills) or "no rank"
        yield f"recovery reproduces it: {'yes' if self.passed else 'NO'} (killed {kills})"
        if self.passed:
            return
        if found.tensors is not None:
            yield f"  Training differs {_where(found.tensors)}"
        if found.state is not None and (found.tensors is None or found.state.step <= found.tensors.step):
            yield f"  Protected state differs {_where(found.state)}"
        if self.failure:
            yield "  The run with kills failed. Its log ends with:"
            yield from (f"    | {line}" for line in self.failure.splitlines())
        elif len(set(found.last_steps)) > 1:
            yield "  The uninterrupted run ended after {} steps, the run with kills after {}.".format(*found.last_steps)
        elif found.tensors is None and found.state is None:
            yield "  The protected state is equal, but unprotected weights or optimizer state differ at the end."
        if causes := self.causes():
            yield "  Likely cause: a restart loses these variables."
            yield from (f"    {_described(one)}" for one in causes[:CAUSES_SHOWN])
            if len(causes) > CAUSES_SHOWN:
                yield f"    and {len(causes) - CAUSES_SHOWN} more (--json lists all)"
            yield f"  {PROTECT_ADVICE}"
        elif not self.failure:
            yield f"  {NO_CAUSE}"

    def as_json(self) -> dict[str, Any]:
        """Return the report as JSON-compatible values."""
        found = self.reproduction
        first = self.determinism.tensors if found is None else found.tensors or found.state
        fields = ("name", "scope", "kind", "rank", "step", "unbroken", "restarted")
        return {
            "passed": self.passed,
            "deterministic": self.determinism.holds,
            "reproduced": None if found is None else self.passed,
            "steps": self.determinism.last_steps[0],
            "ranks": self.ranks,
            "kills": [{"rank": kill.rank, "step": kill.step} for kill in self.kills],
            "resumed_from": [] if found is None else list(found.resumed_from),
            "difference": None if first is None else asdict(first),
            "causes": [{name: getattr(one, name) for name in fields} for one in self.causes()],
            "unseeded": [_generator(name) for name in self.determinism.unseeded],
            "failure": self.failure or None,
            "notes": self.notes(),
        }


def _listed(names: Sequence[str], most: int = NAMES_SHOWN) -> str:
    return ", ".join(names[:most]) + (f" and {len(names) - most} more" if len(names) > most else "")


def _where(divergence: Divergence) -> str:
    trainer = f" of Trainer {divergence.trainer}" if divergence.trainer > 1 else ""
    return f"from step {divergence.step}{trainer} on rank {divergence.rank}: {_listed(divergence.names)}"


def _generator(name: str) -> str:
    prefix, dot, which = name.partition(".")
    return GENERATORS.get(which, f"torch's {which} generator") if dot and prefix == GENERATORS_NAME else name


def _generators(determinism: Determinism) -> str:
    return _listed([_generator(name) for name in determinism.unseeded], CAUSES_SHOWN)


def _name(variable: LostVariable) -> str:
    return f"{variable.name} in {variable.scope}" if variable.scope else variable.name


def _described(variable: LostVariable) -> str:
    kind = f" ({KIND_NAMES[variable.kind]})" if variable.kind in KIND_NAMES else ""
    if variable.restarted is None or variable.unbroken is None:
        return f"{_name(variable)}{kind}"
    return f"{_name(variable)}: {variable.restarted} instead of {variable.unbroken} after step {variable.step}"
