"""The faults that can be injected, and the syntax of scripted faults.

    rank=2,step=5,at=backward:3,kind=kill     fires once, when rank 2 reaches the backward pass of microbatch 3
                                              in step 5; separate several faults with ';'

Points (`at=`):

    forward:M, backward:M   before that pass of microbatch M
    exchange                during the gradient exchange
    commit                  before the step's barrier
    optimizer               gradients are final on all ranks, and the update is about to run
    applied                 after the update, before the snapshot starts
    gather                  ZeRO-1: the updated weights of one layer have arrived, but not those of another
    gather:M, scatter:M     ZeRO-3: a layer's weights are on their way; ZeRO-2 and ZeRO-3: its gradients are
    slices-forward:M        tensor parallelism: inside the sum over the slices in that pass; also slices-backward:M
    dispatch-forward:M      expert slices: rows are on their way to the experts; also dispatch-backward:M
    combine-forward:M       expert slices: the results are on their way back; also combine-backward:M
    snapshot                the first half of the state has been copied
    user                    between steps
    move                    layers have moved, but their optimizer state has not
    join, build, restore    during a recovery; `step` is the step of the rank's live state, so that a survivor can
                            be hit, and 0 for a replacement
    loading, evaluation     only with protect(): while a batch is loaded, and during an evaluation

The kinds `nan` and `flip` corrupt a value instead of ending the process, and `layer=L` selects the layer:

    forward:M               an element of the layer's output
    backward:M              an element of the gradient of one of the layer's parameters, for that microbatch
    exchange                the same, in the rank's sum over its microbatches

With expert slices, the first two also reach what the rank's experts compute for another rank's microbatch.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import Final

POINTS: Final = (
    "forward",
    "backward",
    "exchange",
    "commit",
    "optimizer",
    "applied",
    "gather",
    "snapshot",
    "user",
    "join",
    "build",
    "restore",
    "move",
    "loading",
    "evaluation",
    "scatter",
    "slices-forward",
    "slices-backward",
    "dispatch-forward",
    "combine-forward",
    "dispatch-backward",
    "combine-backward",
)


class FaultKind(IntEnum):
    """What is done to the process."""

    KILL = 0  # SIGKILL to itself (or from outside)
    STOP = 1  # SIGSTOP
    EXIT = 2  # os._exit(13)
    RAISE = 3  # uncaught exception in user code
    SEGV = 4  # a real segmentation fault
    HANG = 5  # C call that holds the GIL forever
    LOOP = 6  # infinite Python loop
    OOM = 7  # allocate a tensor that does not fit in memory
    GONE = 8  # exit code 69: the device is gone, so no process on this host can replace the rank
    NAN = 9  # one element of a tensor becomes NaN
    FLIP = 10  # the highest exponent bit of one element of a tensor is inverted
    DEVICE = 11  # from now on, everything that runs on this rank's device fails, in later processes too
    LOSE = 12  # SIGKILL, after dropping the rank's snapshots, as if its host had died


CORRUPTIONS: Final = (FaultKind.NAN, FaultKind.FLIP)
"""The kinds that change a value and leave the process running."""
CORRUPTION_POINTS: Final = ("forward", "backward", "exchange")


@dataclass(frozen=True, slots=True)
class ScriptedFault:
    """One fault. `step` is the step being computed (1-based); for recovery points it is ignored if -1."""

    rank: int
    kind: FaultKind
    at: str
    microbatch: int = -1
    step: int = -1
    layer: int = -1
    """The layer whose value is corrupted; -1 for the first one that the rank reaches."""

    def __str__(self) -> str:
        at = f"{self.at}:{self.microbatch}" if self.microbatch >= 0 else self.at
        layer = f",layer={self.layer}" if self.layer >= 0 else ""
        return f"rank={self.rank},step={self.step},at={at},kind={self.kind.name.lower()}{layer}"


def parse_faults(text: str) -> tuple[ScriptedFault, ...]:
    """Parse 'rank=..,step=..,at=..,kind=..;...'. At most 64 faults (one bit each in the lease page).

    Raises ValueError with the mistake and the valid choices.
    """
    faults = []
    for part in filter(None, (piece.strip() for piece in text.split(";"))):
        fields: dict[str, str] = {}
        for field in part.split(","):
            key, sep, value = field.partition("=")
            key = key.strip().lower()
            if not sep or key not in ("rank", "step", "at", "kind", "layer"):
                raise ValueError(f"fault {part!r}: {field!r} is not one of rank=, step=, at=, kind=, layer=")
            if key in fields:
                raise ValueError(f"fault {part!r}: {key}= is given twice; separate faults with ';'")
            fields[key] = value.strip().lower()
        corrupts = fields.get("kind", "").upper() in (kind.name for kind in CORRUPTIONS)
        point, _, microbatch = fields.get("at", "backward" if corrupts else "user").partition(":")
        if point not in POINTS:
            raise ValueError(f"fault {part!r}: unknown point {point!r}; use one of {', '.join(POINTS)}")
        kind = fields.get("kind", "kill").upper()
        if kind not in FaultKind.__members__:
            known = ", ".join(member.lower() for member in FaultKind.__members__)
            raise ValueError(f"fault {part!r}: unknown kind {kind.lower()!r}; use one of {known}")
        if corrupts and point not in CORRUPTION_POINTS:
            raise ValueError(f"fault {part!r}: kind={kind.lower()} needs one of at={', '.join(CORRUPTION_POINTS)}")
        if "layer" in fields and not corrupts:
            raise ValueError(f"fault {part!r}: layer= applies only to kind=nan and kind=flip")
        if not fields.get("layer", "0").isdecimal():
            raise ValueError(f"fault {part!r}: layer must be the index of a layer, such as layer=3")
        try:
            faults.append(
                ScriptedFault(
                    rank=int(fields.get("rank", "0")),
                    kind=FaultKind[kind],
                    at=point,
                    microbatch=int(microbatch) if microbatch else -1,
                    step=int(fields.get("step", "-1")),
                    layer=int(fields.get("layer", "-1")),
                )
            )
        except ValueError:
            raise ValueError(f"fault {part!r}: rank, step and the microbatch must be integers") from None
    if len(faults) > 64:
        raise ValueError(f"{len(faults)} scripted faults; at most 64 fit in the lease page")
    return tuple(faults)
