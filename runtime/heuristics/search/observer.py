"""Runs the search for unprotected state at the right points of a loop."""

from typing import Final

from holdfast.proto.phrases import listed
from holdfast.proto.trace import variable_name

from ...base.observer import Api, LoopObserver, ObservedLoop
from ..experiment.program import compared_variables
from .unprotected import Advice, UnprotectedState

ADVICE: Final[dict[Api, Advice]] = {
    "loop": Advice(
        unprotected="protect() was not given {}: {}",
        values="keep it in run.memory",
    ),
    "framework": Advice(
        unprotected="no snapshot has {}: {}. Keep it in an attribute of a callback or of the model, as plain values or "
        "as an object with state_dict() and load_state_dict()",
        values="keep it as plain values in an attribute of a callback or of the model",
    ),
    "trainer": Advice(
        unprotected="{}: changed by training but not snapshotted, so {}. In a layer, use a persistent buffer or "
        "get_extra_state(); in an optimizer, its state[parameter]; elsewhere, use state= or trainer.memory",
        values="keep it in trainer.memory",
    ),
}


def search_of(loop: ObservedLoop) -> UnprotectedState:
    """The loop's findings, which the registry has created. A Trainer gets new ones with each set of layers."""
    findings = loop.findings()
    assert isinstance(findings, UnprotectedState)
    return findings


class StateSearch(LoopObserver):
    """See LoopObserver for the methods."""

    def __init__(self, loop: ObservedLoop) -> None:
        self._loop = loop
        self._advice = ADVICE[loop.api]
        self._lost: list[str] = []

    def joined(self) -> None:
        if self._loop.api == "loop":
            search_of(self._loop).setup_ends()

    def epochs_begin(self) -> None:
        search_of(self._loop).epochs_begin()

    def epoch_ended(self, epoch: int) -> None:
        search_of(self._loop).epoch_ended(epoch)

    def first_step_begins(self) -> list[str]:
        """A lost score that the script compares with would let a worse model replace the best one."""
        loop = self._loop
        lost = search_of(loop).begin(loop.protection)
        scores = search_of(loop).lost_floats(lost) if lost and loop.state.step else set()
        if names := sorted(map(variable_name, scores & compared_variables())) if scores else ():
            loop.rank.require(loop.state.step, f"a restart loses {listed(names)} ({self._advice.values})")
        self._lost += lost if loop.state.step else ()
        return lost

    def step_runs(self) -> None:
        loop = self._loop
        lost = self._lost
        self._lost = []
        if lost and (names := search_of(loop).lost_settings(loop.protection, lost)):
            advice = "set it from step.number or trainer.memory before each step.run()"
            loop.rank.require(loop.state.step, f"a restart loses {listed(names)} ({advice})")

    def updated(self, step: int) -> None:
        loop = self._loop
        if loop.api == "trainer" or loop.schedule.is_deferring:
            search_of(loop).report(loop.rank, step, loop.protection, self._advice)
        else:  # No recovery could resume from this step.
            search_of(loop).postpone()

    def capturing(self) -> None:
        loop = self._loop
        search_of(loop).catch_up(loop.rank, loop.state.step, loop.protection, self._advice)

    def restarted_data(self) -> list[str]:
        return search_of(self._loop).restarted_loader(self._loop.protection)
