"""Compares replayed steps with the run's record, and prints the result and the known reasons for a difference."""

from dataclasses import dataclass, field

from holdfast.proto import exit_codes as exits
from holdfast.proto.replay import TrainerRecord

from ..config import TrainerConfig
from ..engine import StepReport


def layout_doubts(config: TrainerConfig, ranks: int, *, has_buffers: bool) -> list[str]:
    """Return the reasons why one process may not compute the same bits as a job of `ranks` ranks."""
    if ranks == 1:
        return []
    replicas = config.replicas or ranks // (config.stages or ranks)
    doubts = {
        "with exact=False, the rounding of the gradients depends on the layout": not config.exact,
        f"each of the {replicas} replicas had its own buffers, and one process has one set: a layer that both updates "
        "and reads a buffer in training cannot be replayed (batch normalization can)": has_buffers and replicas > 1,
        f"each rank had its own copy of the objects in state= ({', '.join(config.state)}), and one process has one: "
        "the comparison cannot hold if training both updates and reads them": bool(config.state),
    }
    return [text for text, applies in doubts.items() if applies]


@dataclass(slots=True)
class Comparison:
    """The results of all replayed steps so far."""

    several: bool
    """Whether more than one trainer runs."""
    doubts: list[str]
    _record: TrainerRecord = field(default_factory=TrainerRecord)
    _of: str = ""
    _compared: int = 0
    _unrecorded: int = 0
    _difference: str = ""

    def begin(self, trainer: int, record: TrainerRecord, numerics: str) -> None:
        """Start a trainer that computes with the numerics identity `numerics`."""
        self._record, self._of = record, f" of trainer {trainer}" if self.several else ""
        source = f"the checkpoint {record.checkpoint}" if record.checkpoint else "the script's initial state"
        print(f"step {record.start + 1}{self._of} starts from {source}", flush=True)
        if record.numerics not in ("", numerics):
            self.doubts.append(f"the run computed with [{record.numerics}], and this process with [{numerics}]")

    def add(self, report: StepReport) -> None:
        """Compare a step with its record. The first difference is printed at once."""
        if (expected := self._record.steps.get(report.step)) is None:
            self._unrecorded += 1
            return
        self._compared += 1
        if self._difference or not (parts := expected.differences(report.loss, report.grad_norm, report.ledger)):
            return
        self._difference = f"step {report.step}{self._of} is the first that differs from the record: {', '.join(parts)}"
        print(self._difference, flush=True)
        if "data" in parts:
            self.doubts.append("the script read other data than the run did")
        if 0 < (since := self._record.inexact_since) <= report.step:
            self.doubts.append(f"the run recovered inexactly before step {since}, and a replay repeats no recovery")

    def stopped(self, step: int, reason: str, *, requested: bool) -> None:
        """Record that `step` ends the job instead of committing. The run must have ended there too."""
        print(reason)
        if requested and step not in self._record.steps:
            self._unrecorded += 1
        else:
            self._difference = self._difference or f"step {step}{self._of} stops the job, but the run continued"

    def show(self, report: StepReport) -> None:
        """Print the values of the requested step beside the recorded ones."""
        expected = self._record.steps.get(report.step)
        print(f"step {report.step}{self._of}{' (update skipped)' if report.skipped else ''}:")
        recorded = (None, None) if expected is None else expected[:2]
        for name, new, old in zip(("loss", "gradient norm"), (report.loss, report.grad_norm), recorded, strict=True):
            print(f"  {name:<14}{new!r:<24}{'not recorded' if old is None else f'recorded {old!r}'}")

    def conclude(self) -> int:
        """Print the verdict, and return the exit code."""
        if self._difference:
            print(f"DIFFERENT: {self._difference}")
            unknown = (
                "the code, the data or the environment has changed; the script is not deterministic (see holdfast "
                "check) or depends on its rank; or a device computed a wrong value in the run"
            )
            print("\n".join(f"  possible cause: {doubt}" for doubt in dict.fromkeys([*self.doubts, unknown])))
            return exits.FAILED
        only_losses = all(one.grad_norm is None for one in self._record.steps.values())
        what = "the loss is" if only_losses else "the loss and the gradient norm are"
        same = f"{what} bit-identical to the record in {self._compared} of {self._compared + self._unrecorded} steps"
        missing = f"; the run has no record of the other {self._unrecorded}" if self._unrecorded else ""
        print(f"{same}{missing}" if self._compared else "not compared: the run has no record of these steps")
        return exits.DONE
