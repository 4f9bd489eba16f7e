"""Markdown tables of a campaign's results. Runs that have not been executed yet have no row."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from holdfast.benchmarks.convergence import measure, plots, to_target
from holdfast.benchmarks.convergence.campaign import FINE_TUNED, HIGHEST, IMPULSE_AFTER, IMPULSE_AT, Job, jobs, trace_of
from holdfast.benchmarks.convergence.methods import ABLATIONS, MAIN, METHODS
from holdfast.benchmarks.convergence.results import Results
from holdfast.benchmarks.convergence.settings import STAGES, Settings, corpus_digest
from holdfast.benchmarks.convergence.trace import RATES


def write(folder: Path, settings: Settings) -> dict[str, Any]:
    """Write report.md and the plots, and return a summary of what was written."""
    results = Results.of(folder, settings)
    (folder / "report.md").write_text("\n".join(report(results)) + "\n")
    drawn = [] if settings.pretrained else plots.draw(results, folder)
    return {"report": str(folder / "report.md"), "runs": len(results.runs), "plots": drawn}


def report(results: Results) -> Iterator[str]:
    """Yield the lines of report.md."""
    yield from _what(results)
    if not results.seeds:
        return
    if results.settings.limit:
        yield from to_target.tables(results)
        return
    yield from _failures(results)
    if results.settings.pretrained:
        for label, rate in reversed(RATES.items()):
            methods = ("none", *FINE_TUNED, "rollback-50", "rollback-100")
            yield from _losses(results, "all", label, methods, f"All stages may fail, {label} (p = {rate})")
        return
    yield from _losses(results, "all", HIGHEST, MAIN, f"All stages may fail, {HIGHEST} (p = {RATES[HIGHEST]})")
    for label in ("10 %", "5 %"):
        names = ("none", "stale-50", "checkfree", "checkfree+", "best", "rollback-100", "rollback-50", "rollback-10")
        yield from _losses(results, "all", label, names, f"All stages may fail, {label} (p = {RATES[label]})")
    names = ("none", "checkfree", "copy", "uniform", "random", "stale-50")
    yield from _losses(results, "interior", HIGHEST, names, f"Interior stages only, {HIGHEST}")
    yield from _impulses(results)
    names = ("checkfree", "uniform", *ABLATIONS[:5], "stale-10", "stale-50", *ABLATIONS[5:])
    yield from _losses(results, "all", HIGHEST, names, f"Ablations, all stages, {HIGHEST}")
    yield from _real(results)
    yield from _missing(results)


def _missing(results: Results) -> Iterator[str]:
    """List the jobs that have not been run yet."""
    left: dict[str, list[int]] = {}
    impulses = {line["seed"] for line in results.impulses}
    for job in jobs(results.seeds):
        if job not in results.runs and not (job.suite == "impulse" and job.seed in impulses):
            name = "impulses" if job.suite == "impulse" else f"{METHODS[job.method].title} ({job.suite}, {job.label})"
            left.setdefault(name, []).append(job.seed)
    if left:
        listed = "; ".join(f"{name}: {', '.join(map(str, seeds))}" for name, seeds in left.items())
        yield f"\n### Not run yet, by seed\n\n{listed}."


def _what(results: Results) -> Iterator[str]:
    settings = {k: v for k, v in asdict(results.settings).items() if v not in (None, "")}
    yield "Sizes: " + ", ".join(f"{name} {value}" for name, value in settings.items()) + "."
    yield f"Text: SHA-256 `{corpus_digest(results.settings)}`."


def _failures(results: Results) -> Iterator[str]:
    for label in RATES:
        counts = []
        for seed in results.seeds:
            failures = trace_of(Job("all", label, "checkfree", seed), results.settings)
            ends = sum(failure.stage in (0, STAGES - 1) for failure in failures)
            counts.append(f"seed {seed}: {len(failures)} ({ends} at an end)")
        yield f"Failures at {label}: {'; '.join(counts)}."


def _losses(results: Results, suite: str, label: str, names: Sequence[str], title: str) -> Iterator[str]:
    rows = []
    baseline = {seed: results.unbroken(seed)["final"] for seed in results.seeds}
    for name in names:
        method = METHODS[name]
        lines = results.lines(suite, label, method)
        if not any(lines):
            continue
        finals = [line["final"] if line else None for line in lines]
        above = [f - baseline[s] if f is not None else None for f, s in zip(finals, results.seeds, strict=True)]
        tails = [measure.tail(line["validation"]) - measure.tail(results.unbroken(seed)["validation"]) if line else None
                 for line, seed in zip(lines, results.seeds, strict=True)]  # fmt: skip
        note = " (partly derived)" if any(line and line.get("replayed") for line in lines) else ""
        rows.append(
            f"| {method.title}{note} | {measure.cell(finals)} | {_signed(above)} | {_signed([measure.mean(above)])} "
            f"| {_signed(tails)} | {_signed([measure.mean(tails)])} |"
        )
    if len(rows) < 2:
        return
    seeds = " / ".join(map(str, results.seeds))
    yield f"\n### {title}: final validation loss\n"
    tail = f"last {measure.TAIL} points of the curve, above"
    yield f"| method | loss, seeds {seeds} | above no failure | mean | {tail} | mean |"
    yield "|---|---|---|---|---|---|"
    yield from rows


def _signed(values: Sequence[float | None]) -> str:
    return " / ".join("-" if value is None else f"{value:+.3f}" for value in values)


def _impulses(results: Results) -> Iterator[str]:
    if not results.impulses:
        return
    after = ", ".join(f"+{count}" for count in IMPULSE_AFTER)
    yield f"\n### Impulse response: one failure after step {IMPULSE_AT}, validation loss at {after}, mean over seeds\n"
    stages = sorted({line["stage"] for line in results.impulses})
    yield "| method | " + " | ".join("no failure" if stage < 0 else f"S{stage + 1}" for stage in stages) + " |"
    yield "|---" * (1 + len(stages)) + "|"
    for name in dict.fromkeys(line["of"] for line in results.impulses):
        cells = []
        for stage in stages:
            values = [line["values"] for line in results.impulses if (line["of"], line["stage"]) == (name, stage)]
            means = [sum(column) / len(column) for column in zip(*values, strict=True)]
            cells.append(" / ".join(f"{value:.3f}" for value in means) or "same as CheckFree")
        yield f"| {METHODS[name].title} | " + " | ".join(cells) + " |"
    yield f"\nSeeds: {sorted({line['seed'] for line in results.impulses})}."


def _real(results: Results) -> Iterator[str]:
    if not results.real:
        return
    yield "\n### Six ranks, real SIGKILLs, against the simulator\n"
    yield "| case | steps | killed | losses equal to the bit | largest difference | step | recoveries | wall |"
    yield "|---|---|---|---|---|---|---|---|"
    for line in results.real:
        times = sorted(line["recovery_ms"])
        recoveries = f"{len(times)}: {times[0]} / {times[len(times) // 2]} / {times[-1]} ms" if times else "-"
        yield (
            f"| {line['case']} | {line['iterations']} | {len(line['killed'])} | {line['steps_equal']} | "
            f"{line['largest_difference']:.1e} | {line['step_s'] * 1e3:.0f} ms | {recoveries} | {line['wall_s']} s |"
        )
