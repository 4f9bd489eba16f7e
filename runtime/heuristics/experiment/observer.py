"""Describes the training of either API to the experiment's check, and runs that at the right points of its loop."""

from collections.abc import Mapping

from ...base.observer import Configuration, LoopObserver, ObservedLoop
from .check import ExperimentCheck
from .objects import batch_settings, of_own_loop, optimizer_settings, recorded, scheduler_settings


class ExperimentObserver(LoopObserver):
    """See LoopObserver for the methods."""

    def __init__(self, loop: ObservedLoop) -> None:
        self._loop = loop
        self._check: ExperimentCheck | None = None

    def _described(self) -> ExperimentCheck:
        """The first call must precede the first restore, which overwrites the script's settings."""
        if self._check is None:
            loop = self._loop
            describe = _of_trainer if loop.api == "trainer" else _of_script
            self._check = ExperimentCheck(loop.rank, lambda: describe(loop.configuration()))
        return self._check

    def entering(self) -> None:
        self._described()

    def joined(self) -> None:
        self._described().restored(self._loop.state.step)

    def configured(self, loader: object, settings: Mapping[str, object]) -> None:
        self._described().reads(loader)
        if settings:
            self._described().has_settings(lambda: settings)

    def admitted(self) -> None:
        self._described().trains()

    def idle(self) -> None:
        self._described().has_no_step()


def _of_script(configuration: Configuration) -> dict[str, object]:
    return of_own_loop(configuration.optimizers) | {"settings": recorded(scheduler_settings(configuration.initial))}


def _of_trainer(configuration: Configuration) -> dict[str, object]:
    initial = configuration.initial
    return {
        "part": configuration.part,
        "optimizer": optimizer_settings(initial.groups),
        "settings": {**scheduler_settings(initial), **configuration.settings, **batch_settings(configuration.data)},
    }
