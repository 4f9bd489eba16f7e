"""The trace that ranks write for a trial (launcher/trial/), and the digests of a script's variables. No I/O.

    HOLDFAST_TRACE ──▶ each process appends JSON lines to FOLDER/trace/RANK.PID.jsonl

The format is private to one version of Holdfast.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from typing import Final, Literal, NamedTuple

VariableKind = Literal[
    "value",
    "tensor",
    "generator",
    "iterator",
    "weights",
    "optimizer",
    "scheduler",
    "stateful",
    "container",
    "code",
    "object",
]
KIND_NAMES: Final = {
    "generator": "a random generator",
    "iterator": "an iterator",
    "weights": "a copy of weights",
    "optimizer": "an optimizer",
    "scheduler": "a scheduler",
    "stateful": "an object with a state_dict()",
}
TRACE_FOLDER: Final = "trace"
HELD: Final = "held"
RELEASED: Final = "released"
"""Files in the run's folder. If a request `holds`, a rank creates the first at its end, and waits for the second."""
BATCH_NAME: Final = "batch"
"""The name in `TraceRecord.logged` of the batches that a step has read."""
MEMORY_NAME: Final = "memory"
"""The prefix of names in `TraceRecord.state` that are in run.memory or trainer.memory."""
GENERATORS_NAME: Final = "rng"
"""The prefix of the process-wide random generators."""
UNREAD: Final = "#unread"
"""The digest of a value that a search has not read. It shows neither a change nor the absence of one."""
IN_LIBRARY: Final = " [library]"
"""The end of the name of a value that an installed package keeps. The user cannot protect it, so no warning has it."""


def users_names(names: Iterable[str]) -> list[str]:
    """The names on which the user can act."""
    return [name for name in names if not name.endswith(IN_LIBRARY)]


def variable_name(key: str) -> str:
    """How messages name the variable with this key, which is "scope:path". An object may be a scope too."""
    scope, _, path = key.partition(":")
    if scope and path[:1] in ".[":
        return scope + path
    return f"{path} in {scope}" if scope else path


def differing_names(before: Mapping[str, object], after: Mapping[str, object]) -> list[str]:
    """The names whose digests differ, or that only one side has."""
    return [name for name in {**before, **after} if before.get(name) != after.get(name)]


class Variable(NamedTuple):
    """One of the script's variables, or something that it holds."""

    digest: str
    kind: VariableKind = "value"
    own: bool = True
    """False for an attribute of an object whose class is defined by an installed package."""
    covered: bool = False
    """Whether it is a protected object, or inside one."""
    tensors: int = 0
    magnitude: float = 0.0
    """The number of its tensors, and the sum of the absolute values of their sampled elements."""
    last_epoch: int | None = None
    """For a scheduler that counts its steps: that count."""
    is_unrelated: bool = False
    """For a scheduler: whether its optimizer trains nothing that is protected."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceRequest:
    """The value of HOLDFAST_TRACE."""

    folder: str = ""
    steps: int = 0
    """The step after which the script is ended, and its changes to files are undone. 0 lets it run."""
    holds: bool = False
    has_digests: bool = False
    """Whether each step records digests of all state and variables. That is too slow for a run that is timed."""

    def encode(self) -> str:
        """The text of the variable."""
        return json.dumps(asdict(self))

    @staticmethod
    def decode(text: str) -> TraceRequest:
        """Inverse of encode()."""
        return TraceRequest(**json.loads(text))


@dataclass(frozen=True, slots=True, kw_only=True)
class TraceRecord:
    """What one process holds after a committed step, or at the end of a training.

    With digests, it also records the moment at which its loop resumes, and the start of each step's backward pass.
    """

    event: Literal["resume", "backward", "commit", "end"]
    rank: int
    step: int
    trainer: int = 1
    """Which of the script's trainings the step belongs to."""
    incarnation: int = 0
    generation: int = 0
    time_s: float = 0.0
    """The machine's monotonic clock."""
    world_size: int = 0
    """Of a script. It is 0 for a Trainer, whose ranks have one loss and whose results do not depend on their number."""
    by_script: bool = False
    """Whether the script chooses what to protect. Otherwise a framework's integration or a Trainer does."""
    is_unmodified: bool = False
    """Whether --protect has found the loop, so that the script alone would record nothing."""
    snapshot_every: int = 1
    loss: float | None = None
    updated: bool = True
    epoch: int | None = None
    """None unless the script's loop has epochs."""
    has_saved: bool = False
    """Whether the steps of this process have written a binary file, such as a checkpoint."""
    tensors: dict[str, int] = field(default_factory=dict)
    """Checksums of all bits of the weights, buffers and optimizer state; at the end, also of other objects' tensors."""
    state: dict[str, str] = field(default_factory=dict)
    """All other protected state."""
    logged: dict[str, str] = field(default_factory=dict)
    """Values that training does not depend on, unless the tensors show that it does."""
    variables: dict[str, Variable] = field(default_factory=dict)

    @property
    def position(self) -> tuple[int, int]:
        """Orders the steps of a script."""
        return self.trainer, self.step

    def encode(self) -> str:
        """One line of a trace."""
        return json.dumps({name: getattr(self, name) for name in self.__slots__}, separators=(",", ":")) + "\n"

    @staticmethod
    def decode(line: str) -> TraceRecord:
        """Inverse of encode()."""
        fields = json.loads(line)
        fields["variables"] = {name: Variable(*parts) for name, parts in fields["variables"].items()}
        return TraceRecord(**fields)
