"""The result of `holdfast bench script` as a table, as JSON, and as an HTML page with the loss curves."""

from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from holdfast.proto.units import format_duration, format_size

from ...observe.report import write_page
from ...records.summary import counted, number
from .figures import Failure, Forecast, Healthy, checkpoint_step

COLUMNS: Final = ("run", "step", "memory", "pause", "repeated", "lost", "result")
CURVE_POINTS: Final = 5000
NONE: Final = "-"
SETTLED_S: Final = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """All that was measured."""

    command: str
    steps: int
    rank: int
    """The rank that gets the faults."""
    is_automatic: bool
    """Whether the job has --snapshot-every auto."""
    baseline: Healthy | None
    """The run under torchrun, or that of an unprotected Trainer. None if it has failed."""
    healthy: list[Healthy]
    has_baseline_bits: dict[str, bool]
    failures: list[Failure]
    forecasts: list[Forecast]

    @property
    def passed(self) -> bool:
        """Whether the job survived each fault, and no exact recovery changed its result."""
        return not any(failure.violations for failure in self.failures)

    def rows(self) -> list[tuple[str, ...]]:
        """The cells of the table, under COLUMNS."""
        rows = [self._healthy_row(self.baseline)] if self.baseline else []
        for healthy in self.healthy:
            rows.append(self._healthy_row(healthy))
            rows += [_failure_row(failure) for failure in self.failures if failure.recovery == healthy.name]
        return rows

    def _healthy_row(self, run: Healthy) -> tuple[str, ...]:
        step = f"{format_duration(run.step_s)} ±{run.step_error_s / run.step_s:.0%}"
        memory = f"{format_size(run.memory_bytes)}"
        if run is self.baseline:
            return (run.name, step, memory, NONE, NONE, NONE, NONE)
        result = NONE
        if self.baseline is not None:
            step += f" ({run.step_s / self.baseline.step_s:.2f}x)"
            result = "same bits" if self.has_baseline_bits[run.name] else "other bits, or another layout"
        return (f"{run.name}, no fault", step, memory, NONE, NONE, NONE, result)

    def notes(self) -> list[str]:
        """The sentences that follow the table."""
        notes = [f"FAILED: {one.recovery}, {one.kind}: {text}" for one in self.failures for text in one.violations]
        if self.healthy[0].trainings > 1:
            notes.append("Only the script's first training got faults and was timed; `holdfast chaos` tests all.")
        if self.baseline is None:
            notes.append("The run without protection has failed, so there is no baseline; its log is beside the page.")
        if not any(healthy.losses for healthy in self.healthy):
            notes.append("No step has reported a loss, as run.commit(loss) does, so only final states were compared.")
        if lost := next((failure for failure in self.failures if failure.kind == "lose"), None):
            notes.append(f"For lose, there is a checkpoint every {checkpoint_step(lost.step)} steps.")
        training_s = self.healthy[0].step_s * self.steps
        if self.forecasts and self.passed and training_s < SETTLED_S:
            notes.append(f"The steps took {format_duration(training_s)}, and Holdfast slows the first minute most.")
        failed = {failure.recovery for failure in self.failures if failure.violations}
        forecasts = [forecast for forecast in self.forecasts if forecast.recovery not in failed]
        return [*notes, *(_advice(forecast, is_automatic=self.is_automatic) for forecast in forecasts)]

    def lines(self) -> list[str]:
        """The text for a terminal."""
        rows = [COLUMNS, *self.rows()]
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        table = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
        return [self._title(), *table, *self.notes()]

    def _title(self) -> str:
        return f"{self.steps} steps; each fault hits rank {self.rank} in step {self.failures[0].step}"

    def as_json(self) -> dict[str, Any]:
        """The same as plain values."""
        forecasts = [asdict(forecast) | {"winner": forecast.verdict} for forecast in self.forecasts]
        return {"passed": self.passed, **asdict(self), "forecasts": forecasts}

    def write_page(self, path: Path) -> None:
        """Write the page atomically. Raises OSError."""
        curves = [_curve(f"{run.name}, no fault", run.losses) for run in self.healthy]
        curves += [_curve(f"{run.recovery}, {run.kind}", run.losses) for run in self.failures]
        write_page(
            "bench",
            path,
            result=self,
            title=self._title(),
            columns=COLUMNS,
            curves=[curve for curve in curves if curve["steps"]],
            healthy_curves=len(self.healthy),
        )


def _curve(name: str, losses: dict[int, float]) -> dict[str, Any]:
    steps = list(losses)[:: len(losses) // CURVE_POINTS + 1]
    return {"name": name, "steps": steps, "losses": [losses[step] for step in steps]}


def _failure_row(failure: Failure) -> tuple[str, ...]:
    times = (format_duration(failure.pause_s), number(failure.repeated_steps), format_duration(failure.lost_s))
    return (f"{failure.recovery}, {failure.kind}", NONE, NONE, *times, _outcome(failure))


def _outcome(failure: Failure) -> str:
    if failure.violations:
        return "FAILED"
    if failure.is_identical:
        return "same bits"
    if failure.loss_rise is None:
        return "inexact, and the script reports no loss"
    if failure.catch_up_steps is None:
        return f"loss {failure.loss_rise:+.3g}, still behind at the end"
    return f"loss {failure.loss_rise:+.3g}, caught up after {counted(failure.catch_up_steps, 'step')}"


def _advice(forecast: Forecast, *, is_automatic: bool) -> str:
    plain = f"plain checkpoints every {format_duration(forecast.plain_interval_s)} lose {forecast.plain_lost:.2%}"
    own = "has no known cost, because its loss did not catch up"
    if forecast.lost is not None:
        own = f"loses {forecast.lost:.2%} ±{forecast.lost_error:.2%} of the time"
    settings = f"--recovery {forecast.recovery}"
    verdict = "Plain checkpoints win"
    if forecast.recovery in ("exact", "auto"):
        settings += f" --snapshot-every auto --mtbf {forecast.mtbf_s:.0f}s"
        verdict += "" if is_automatic or forecast.lost is None else "; measure again with --snapshot-every auto"
    if forecast.verdict == "holdfast":
        verdict = f"Use {settings} --checkpoint-every auto"
    elif forecast.verdict == "undecided":
        verdict = f"The steps vary too much to decide: raise --steps. Holdfast's settings would be {settings}"
    return (
        f"With a failure every {format_duration(forecast.mtbf_s)}, {forecast.recovery} {own}, and {plain}. {verdict}."
    )
