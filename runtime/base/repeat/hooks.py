"""How the heuristics take part in a script's setup, and in the agent's end. runtime/registry.py creates the hooks.

A hook acts from its creation on. It overrides the methods that it needs.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from .choices import Choices

Flush = Callable[[], None]
"""Writes what the experiment trackers have buffered, and closes their runs (any thread)."""


@dataclass(frozen=True, kw_only=True)
class Setup:
    """What is known when the setup of a process begins."""

    choices: Choices
    folder: Path | None = None
    """The host's private folder. None if no launcher of ours follows the setup, as under torchrun."""
    training_since: float | None = None
    """When training began. None in a rank's first process."""
    is_standby: bool = False
    at_joining: list[Callable[[], None]] = field(default_factory=list)
    """The calls that precede SetupHook.joining(), in order."""


class SetupHook:
    """Follows the setup of one process. setup.py calls all hooks in the registry's order."""

    def starts_child(self, command: object, folder: object) -> None:
        """The setup is about to run a command, given as for subprocess.Popen."""

    def checkpoints_to(self, folder: str) -> None:
        """The script has asked for checkpoints in this folder."""

    def continues_outputs(self) -> None:
        """This process protects a training whose outputs an earlier process has begun."""

    def is_continued(self, folder: str) -> bool:
        """Whether an earlier launch has created this folder for this job alone."""
        return False

    def when_tracking(self, call: Callable[[Flush], None]) -> None:
        """Make this call whenever an experiment tracker starts, and now if one has."""

    def joining(self) -> None:
        """The script is about to join the job."""

    def resumed(self) -> None:
        """The setup has ended."""


class AgentHook:
    """Finishes what the ranks of one host have left."""

    def standbys_ended(self) -> None:
        """No process can repeat the setup any more."""
