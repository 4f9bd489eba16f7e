"""Describes a Trainer's training for the comparison with its checkpoint (base/experiment)."""

from __future__ import annotations

from typing import Any

from ..base.rank.session import Session
from ..heuristics.experiment.check import ExperimentCheck
from ..heuristics.experiment.objects import optimizer_settings, scheduler_settings
from .engine import Engine


def check_of(engine: Engine, session: Session) -> ExperimentCheck:
    """Call before the first restore."""
    check = ExperimentCheck(session, lambda: _described(engine))
    check.reads(engine.config.data)
    return check


def _described(engine: Engine) -> dict[str, Any]:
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
