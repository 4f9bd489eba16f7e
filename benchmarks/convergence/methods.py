"""The recovery methods that are compared. No I/O.

    kind       the lost stage receives                                                      the other stages
    none       (no stage is lost)
    average    the neighbours' averaged weights; new optimizer state; lr x lr_factor        continue
    copy       one neighbour's weights; new optimizer state; lr x lr_factor                 continue
    random     initial weights from another seed; new optimizer state; lr x lr_factor       continue
    stale      its own weights and optimizer state, up to `every` iterations old            continue
    rollback   its own weights and optimizer state at the last multiple of `every` steps    roll back too

With average, copy and random, the embedding and the head survive: the paper replicates them or puts them in a stage
that never fails. An average with `every` has checkpoints instead, as `--recovery neighbours --checkpoint-dir` does:
all stages roll back if the first or last is lost, and the checkpoint supplies the older weights of the others.
With stale and rollback, the embedding and the head are restored with the rest of their rank's state, except that a
stale stage takes a tied weight from its live copy.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Literal

Kind = Literal["none", "average", "copy", "random", "stale", "rollback"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Method:
    """A recovery method, which is one row of the tables."""

    name: str
    title: str
    kind: Kind
    swapped: bool = False
    """Half of the microbatches run with the first two and the last two stages in swapped order (CheckFree+)."""
    exponent: float = 1.0
    """Exponent of the gradient norms that weight the average. 0 gives a uniform average."""
    lr_factor: float = 1.1
    every: int = 0
    partners: Literal["copy", "average"] = "copy"
    """CheckFree+: S2 and S(s-1) are copies of the stages that they swap with, or averages."""
    rebuild: Literal["best", "average"] = "average"
    """With "best", the block's initial weights replace the average if they are clearly better on the current batch."""
    keep_moments: bool = False
    """Also average the neighbours' optimizer state, instead of resetting it."""
    catch_up: float = 0.0
    """For stale: raise the learning rate by this fraction after a failure, decaying linearly over `every` steps."""


def _reinit(name: str, title: str, kind: Kind, **more: object) -> Method:
    return Method(name=name, title=title, kind=kind, **more)  # type: ignore[arg-type]


_ALL: Final = (
    Method(name="none", title="no failure", kind="none"),
    Method(name="swap-only", title="swap only, no failure", kind="none", swapped=True),
    _reinit("checkfree", "CheckFree", "average"),
    _reinit("checkfree+", "CheckFree+", "average", swapped=True),
    _reinit("best", "best candidate", "average", rebuild="best"),
    _reinit("copy", "copy neighbour", "copy"),
    _reinit("uniform", "uniform average", "average", exponent=0),
    _reinit("random", "random reinit", "random"),
    Method(name="stale-10", title="stale stage k=10", kind="stale", every=10),
    Method(name="stale-50", title="stale stage k=50", kind="stale", every=50),
    Method(name="rollback-10", title="rollback K=10", kind="rollback", every=10),
    Method(name="rollback-50", title="rollback K=50", kind="rollback", every=50),
    Method(name="rollback-100", title="rollback K=100", kind="rollback", every=100),
)
_ABLATIONS: Final = (
    _reinit("checkfree-e2", "CheckFree, squared norms", "average", exponent=2),
    _reinit("checkfree-lr1.0", "CheckFree, lr x 1.0", "average", lr_factor=1.0),
    _reinit("checkfree-lr1.2", "CheckFree, lr x 1.2", "average", lr_factor=1.2),
    _reinit("checkfree-moments", "CheckFree, neighbours' moments", "average", keep_moments=True),
    _reinit("checkfree+averages", "CheckFree+, S2 and S5 averaged", "average", swapped=True, partners="average"),
    Method(name="stale-50-catch-up", title="stale k=50, decayed catch-up", kind="stale", every=50, catch_up=0.5),
    Method(name="stale-100", title="stale stage k=100", kind="stale", every=100),
)
_MODES: Final = (
    _reinit("best+", "best candidate, swapped", "average", swapped=True, rebuild="best"),
    _reinit("best-100", "best candidate, checkpoints K=100", "average", rebuild="best", every=100),
)
METHODS: Final[Mapping[str, Method]] = {method.name: method for method in (*_ALL, *_ABLATIONS, *_MODES)}
MAIN: Final = tuple(method.name for method in _ALL)
ABLATIONS: Final = tuple(method.name for method in _ABLATIONS)
