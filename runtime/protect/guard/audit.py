"""Audits a script's steps under --audit-every, which alone imports this module.

    step or batch begins ▸ products run twice ▸ check before each update ▸ check at the commit ▸ StepAudited

Invariant: a rank whose products differ does not commit that step. The other ranks may have the wrong gradients and
commit, but a snapshot, a save just in time and a checkpoint all need the commit of every rank.
launcher/coordinator/script/audits.py decides what follows.
"""

from typing import Final

from holdfast.proto.messages.bad_device import DeviceFaultRepeated
from holdfast.proto.messages.bad_steps import ProductDiffers, StepAudited, StepRedone
from holdfast.proto.messages.rank import Form

from ...base.compat import features
from ...base.compat.torch_table import TORCH
from ...base.device.backend import is_capturing
from ...base.guard.audit import ProductAudit
from ...base.rank.session import Session
from ..state.script_state import ScriptState

REPEATED: Final = "the device of rank {} has failed two audits; if it is healthy, a kernel is not deterministic"


class ScriptAudit:
    """The audits of one rank. Main thread only."""

    def __init__(self, session: Session, state: ScriptState, *, can_redo: bool) -> None:
        """Raises ConfigError."""
        TORCH.require(features.AUDIT)
        self._found: StepRedone | None = None
        self._session = session
        self._state = state
        self._can_redo = can_redo
        self._mode: ProductAudit | None = None
        self._is_announced = False  # Whether the loop shows where its steps or batches begin.
        self._is_faulty = False

    def entered(self, formed: Form) -> None:
        """Forget an interrupted step, because a generation begins."""
        self.pause()
        self._mode = None
        self._found = None
        self._is_faulty = self._session.identity.rank in formed.faulty_ranks

    def between_steps(self) -> None:
        """Call when the script gets control. A loop that only calls commit() may begin its next step at any time."""
        if self._is_faulty:
            raise DeviceFaultRepeated(REPEATED.format(self._session.identity.rank))
        if not self._is_announced:
            self._resume()

    def begin(self) -> None:
        """Call before a step or one of its batches is computed. Repeated calls have no effect."""
        self._is_announced = True
        self._resume()

    def _resume(self) -> None:
        if self._session.identity.audits(self._state.step + 1):
            self.pause()
            self._mode = self._mode or ProductAudit()
            self._mode.begin()

    def pause(self) -> None:
        """Leave the code that follows alone, such as an evaluation."""
        if self._mode is not None:
            self._mode.end()

    def check(self) -> StepRedone | None:
        """Report once if a product of the current step has differed. Returns that as a step which cannot be redone."""
        if self._mode is None or self._found is not None or is_capturing():
            return self._found
        session = self._session
        if operator := self._mode.read().operator:
            self.pause()
            step = self._state.step + 1
            rank = session.identity.rank
            self._found = StepRedone(session.generation, step, "audit", "unknown", "stopped", rank, operator=operator)
            session.send(ProductDiffers(session.generation, step, operator) if self._can_redo else self._found)
        return self._found

    def passed(self) -> None:
        """Call at a commit, after check()."""
        if self._mode is None:
            return
        self.pause()
        self._session.send(StepAudited(self._session.generation, self._state.step + 1, self._mode.read().products))
        self._mode = None
