"""What the Driver needs from a framework."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, ClassVar

from torch import nn

from ...base.rank.session import Session
from ...base.repeat import launch
from ..data.epoch_loader import Epochs
from ..global_batch import Keeping
from .callback_roster import CallbackRoster
from .views import Owners


class Scope(Enum):
    """Which processes get a stored field back."""

    PROGRESS = auto()
    """What training has produced. Every restore applies it."""
    LAUNCH = auto()
    """What one launch has decided. Its recoveries apply it, and a later launch decides again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Parts:
    """The objects of a training, once they are wrapped and on their devices."""

    objects: Mapping[str, Any]
    """By the names under which they are stored. One of them is the Integration."""
    owners: Owners
    """The heuristics search them for more state."""
    registered: Callable[[], Mapping[str, object]] = dict
    """Returns the further objects that the framework's own checkpoints have, by the names that a search gives them."""
    elsewhere: Sequence[Any] = ()
    """Attributes of the owners that are stored in another way."""
    model: nn.Module
    optimizers: Sequence[Any]
    parameter_count: int = 0
    """Of the complete model, if `model` is a part of it."""
    roster: CallbackRoster | None = None
    loader: Any = None
    follow: Callable[[], Epochs] | None = None
    """Makes the loop read through Holdfast's position. None if one of the objects holds the position."""
    batches_per_step: int = 1
    ends_by_steps: bool = False
    """See Batches."""
    global_batch: Keeping | None = None
    """The batch to which the loader and `batches_per_step` have been adapted. None if they cannot be."""
    keeps_batches_because: str = ""
    """Why a step cannot run with other samples in place of a batch that fails; empty if it can."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The numbers and strings that tell this experiment from another, apart from those of the optimizer."""
    tokenizer: Any = None
    """What the framework saves beside a model for from_pretrained()."""


@dataclass(frozen=True, slots=True)
class StepResult:
    """What the framework has measured for a step."""

    loss: float = float("nan")
    metrics: dict[str, float] | None = None


class Integration(ABC):
    """One call of a framework's training method. Its stored state is the loop's own: counters, logs and callbacks."""

    FIELDS: ClassVar[Mapping[str, Scope]]
    """The keys of capture()."""

    @abstractmethod
    def parts(self) -> Parts:
        """Describe the training."""

    @abstractmethod
    def completed_steps(self) -> int:
        """The framework's own count of updates."""

    @abstractmethod
    def saved_steps(self, objects: Mapping[str, Any]) -> int:
        """That count in the stored states of Parts.objects. Raises KeyError if they are another framework's."""

    def own_steps(self) -> int:
        """That count in the checkpoint that the script resumes from by itself. 0 if it cannot be loaded."""
        return self.completed_steps()

    @abstractmethod
    def finish_step(self) -> StepResult:
        """Prepare the commit of the last completed step."""

    @abstractmethod
    def capture(self) -> dict[str, Any]:
        """The loop's state. A state from an earlier release may lack the newer keys."""

    @abstractmethod
    def restore_progress(self, progress: Mapping[str, Any]) -> None:
        """Apply the fields with Scope.PROGRESS."""

    @abstractmethod
    def restore_decisions(self, decisions: Mapping[str, Any]) -> None:
        """In a recovery, apply the fields with Scope.LAUNCH."""

    @abstractmethod
    def begin_launch(self, earlier: Mapping[str, Any]) -> None:
        """In a new launch, decide where to continue. `earlier` has those fields, which show how the last one ended."""

    @abstractmethod
    def why_finished(self) -> str:
        """Why the loop has no step left, as the end of a sentence."""

    def resumed(self) -> None:  # noqa: B027
        """The restored state is final, and the next step has not begun."""

    def state_dict(self) -> dict[str, Any]:
        """See capture()."""
        state = self.capture()
        assert state.keys() == self.FIELDS.keys()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of state_dict(), as far as it applies to this launch."""
        self.restore_progress(self._with_scope(state, Scope.PROGRESS))
        if launch.is_new() and not (Session.latest and Session.latest.has_successor()):
            self.begin_launch(self._with_scope(state, Scope.LAUNCH))
        else:
            self.restore_decisions(self._with_scope(state, Scope.LAUNCH))

    def _with_scope(self, state: Mapping[str, Any], scope: Scope) -> dict[str, Any]:
        return {key: value for key, value in state.items() if self.FIELDS.get(key) is scope}
