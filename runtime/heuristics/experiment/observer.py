"""Describes the training of either API to the experiment's check, and runs that at the right points of its loop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, cast

from holdfast.proto.messages.rank import Form

from ...base.observer import LoopObserver, ObservedLoop
from .check import ExperimentCheck
from .objects import of_own_loop, optimizer_settings, scheduler_settings

if TYPE_CHECKING:  # A job loads only one of the two APIs.
    from ...protect.state.script_state import ScriptState
    from ...trainer.engine import Engine


class ExperimentObserver(LoopObserver):
    """See LoopObserver for the methods."""

    def __init__(self, loop: ObservedLoop) -> None:
        self._loop = loop
        self._check: ExperimentCheck | None = None

    def _described(self) -> ExperimentCheck:
        """The first call must precede the first restore, which overwrites the script's settings."""
        if self._check is not None:
            return self._check
        loop = self._loop
        if loop.api == "trainer":
            engine = cast("Engine", loop.snapshots.owner)
            self._check = ExperimentCheck(loop.session, lambda: _of_trainer(engine))
            self._check.reads(engine.config.data)
        else:
            state = cast("ScriptState", loop.snapshots.owner)
            self._check = ExperimentCheck(loop.session, lambda: of_own_loop(state.optimizers))
            self._check.has_settings(lambda: scheduler_settings(state.setup().settings))
        return self._check

    def entering(self, formed: Form) -> None:
        self._described()

    def joined(self) -> None:
        self._described().restored(self._loop.snapshots.owner.step)

    def configured(self, loader: object, settings: Mapping[str, object]) -> None:
        self._described().reads(loader)
        if settings:
            self._described().has_settings(lambda: settings)

    def admitted(self) -> None:
        self._described().trains()


def _of_trainer(engine: Engine) -> dict[str, object]:
    config = engine.config
    settings = scheduler_settings(engine.state.initial) | {
        "batch_size": config.microbatch_size * config.step_microbatches,
        "clip_norm": float(config.clip_norm or 0),
        "shuffle": bool(config.shuffle),
        "seed": int(config.seed),
    }
    return {
        "part": f"{engine.rank} {list(engine.state.modules)}",
        "optimizer": optimizer_settings(engine.state.initial.groups),
        "settings": settings,
    }
