"""The names of the state that is known to be in no snapshot. Snapshots store them, and each recovery reports them.

The search for state extends these classes. Without it, a job knows only the names in the checkpoint that it resumes.
"""

from collections.abc import Iterable
from typing import Final

from .protection import Protection

VARIABLE: Final = "a variable: "
DIGEST: Final = "digest: "
OF_SEARCH: Final = ("cleared: ", "changed: ", "judged")
"""The prefixes of the stored entries that are not names. Only checkpoints of 0.8.0 have the first and the last."""


class DoubtedState:
    """What a comparison of two processes can see of that state."""

    data_sources: tuple[str, ...] = ()
    """The names of the state that shows in the model's inputs."""

    def digests(self) -> dict[str, int]:
        """The current digest of each name that has one."""
        return {}


class Findings:
    """The findings of this process and of earlier ones."""

    def __init__(self) -> None:
        self.names: list[str] = []
        """Such as "layer 3: calls of gate (Gate)"."""
        self.digests: dict[str, int] = {}
        """What DoubtedState.digests() has returned at the end of the last step."""
        self._variables: set[str] = set()

    @property
    def essential(self) -> list[str]:
        """Those of `names` without which a recovery is not exact."""
        return [name for name in self.names if name not in self._variables]

    @property
    def variables(self) -> list[str]:
        """The other `names`."""
        return [name for name in self.names if name in self._variables]

    def stored(self) -> list[str]:
        """The findings, for a snapshot."""
        digests = [f"{DIGEST}{digest} {name}" for name, digest in self.digests.items()]
        return [*(VARIABLE + name if name in self._variables else name for name in self.names), *digests]

    def forget(self, names: Iterable[str]) -> None:
        """The job continues without this state. A search finds it again if it is still in no snapshot."""
        self.names = [name for name in self.names if name not in names]

    def load(self, stored: Iterable[str]) -> None:
        """Add the result of stored()."""
        for entry in stored:
            text = entry.removeprefix(VARIABLE)
            if text != entry:
                self._variables.add(text)
            self._add(text)

    def _add(self, text: str) -> None:
        if text.startswith(DIGEST):
            digest, _, name = text.removeprefix(DIGEST).partition(" ")
            self.digests[name] = int(digest)
        elif not text.startswith(OF_SEARCH) and text not in self.names:
            self.names.append(text)

    def locate(self, protection: Protection) -> DoubtedState:
        """Find the state in `names` among the variables of this process."""
        return DoubtedState()
