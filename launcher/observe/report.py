"""The report: a self-contained HTML file for one run or two side by side. It needs no network.

    RunModel ──▶ tables (page/report.html), chart data as JSON ──▶ page/report.js draws it with the embedded plotly.js

page/plotly-basic.min.js is the unmodified file of npm's plotly.js-basic-dist-min. It has scatter, bar and pie traces.

Invariants: the file size is bounded regardless of the run's length, the page states what it omits, and text from the
records is redacted and escaped.
"""

import contextlib
import json
import math
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import jinja2
import numpy as np

from holdfast.ckpt.universal.own_files import head_of, own_place
from holdfast.proto.log import own_redactor
from holdfast.proto.units import format_duration

from ..records.buckets import Column
from ..records.files import EVENTS, replacing
from ..records.model import KEPT, SPANS, Lane, RunModel
from ..records.summary import counted, number, summarize, verdicts

LANES: Final = 64
HOST_LANES: Final = 16
MARKS: Final = 3000
ABANDONED: Final = 8
LOSS_CURVE: Final = ("position", "loss", "loss_min", "loss_max")
CURVE: Final = (*LOSS_CURVE, "seconds", "seconds_min", "seconds_max")
SCALAR_CURVE: Final = ("position", "value", "value_min", "value_max")


def report_path(events: Path, model: RunModel) -> Path:
    """Return the default path of the report of a run, or of its experiment. It never replaces another file."""
    wanted = events.with_name("report.html" if events.name == EVENTS else f"{events.name}.html")
    return page_path(events.absolute().parent.with_name("report.html") if model.launches else wanted)


def page_path(wanted: Path) -> Path:
    """Return `wanted`, or a numbered name if something other than a report has taken that."""
    with contextlib.suppress(OSError):  # The write reports it.
        return own_place(wanted, lambda path: b" Holdfast report</title>" in (head_of(path, 1 << 16) or b""))
    return wanted


def write_report(models: Sequence[RunModel], path: Path, now: float) -> None:
    """Write the report of one or two runs atomically. Raises OSError."""
    write_page(
        "report",
        path,
        runs=[_tables(model, now) for model in models],
        figures=[_figures(model) for model in models],
        comparison=compare_losses(*models) if len(models) == 2 else "",
        spans=SPANS,
        kept=KEPT,
        lanes=LANES,
        host_lanes=HOST_LANES,
        marks=MARKS,
        abandoned=ABANDONED,
    )


def write_page(template: str, path: Path, **values: Any) -> None:
    """Fill a template in page/, which may embed the files beside it, and write it atomically. Raises OSError."""
    folder = Path(__file__).with_name("page")
    redacted = own_redactor()
    templates = jinja2.Environment(
        loader=jinja2.FileSystemLoader(folder),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        finalize=lambda value: redacted(value) if type(value) is str else value,  # Markup is the page's own.
    )
    templates.policies["json.dumps_function"] = lambda value, **options: json.dumps(redacted(value), **options)
    templates.filters |= {"duration": format_duration, "number": number, "counted": counted, "verdicts": verdicts}
    templates.filters["date"] = _date
    page = templates.get_template(f"{template}.html").render(
        plotly=(folder / "plotly-basic.min.js").read_text("utf-8"),
        script=(folder / "report.js").read_text("utf-8"),
        style=(folder / "report.css").read_text("utf-8"),
        **values,
    )
    with replacing(path) as file:
        file.write(page)


def compare_losses(one: RunModel, other: RunModel) -> str:
    """Describe in one sentence whether two runs had the same losses, over the individual steps that both retain."""
    left, right = _losses(one), _losses(other)
    common = sorted(left.keys() & right.keys())
    if not common:
        return "The runs have no individual steps with a loss in common; compare the curves."
    steps = f"{counted(len(common), 'step')} compared ({common[0]:,} to {common[-1]:,})"
    different = [step for step in common if left[step] != right[step]]
    if not different:
        return f"The loss is bit-identical in all {steps}."
    most = max(abs(left[step] - right[step]) for step in different)
    return f"The loss differs in {len(different):,} of {steps}: first at step {different[0]:,}, by up to {most:.3g}."


def _losses(model: RunModel) -> dict[int, float]:
    steps = model.steps
    curve, recent = steps.curve(), steps.recent[steps.kept(steps.recent)]
    columns = (curve["position"], curve["loss"]) if steps.width == 1 else (steps.positions(recent), recent["loss"])
    # A non-finite loss differs from every finite one, unless the script reports no loss at all.
    pairs = zip(*columns, strict=True) if curve["loss_count"].any() else ()
    return {int(step): float(loss) if math.isfinite(loss) else math.inf for step, loss in pairs}


def _date(time: float) -> str:
    return datetime.fromtimestamp(time, UTC).strftime("%Y-%m-%d %H:%M UTC")


def _tables(model: RunModel, now: float) -> dict[str, Any]:
    return {
        "model": model,
        "summary": summarize(model, now),
        "began": _date(model.launches[0].start if model.launches else model.start),
        "has_loss": bool(model.steps.curve()["loss_count"].any()),
        "outages": list(enumerate(model.outages, 1))[-KEPT:],
        "log": sorted([*model.log, *model.checkpoints], key=lambda line: line.time),
    }


def _points(columns: Mapping[str, Column], names: Sequence[str]) -> dict[str, list[float | None]]:
    return {name: [float(f"{value:.10g}") if np.isfinite(value) else None for value in columns[name]] for name in names}


def _figures(model: RunModel) -> dict[str, Any]:
    """Return the data that report.js draws. Times are seconds since the run began."""

    def since(time: float | None) -> float:
        return round((model.end if time is None else time) - model.start, 3)

    def lanes(every: Mapping[int, Lane], most: int) -> list[dict[str, Any]]:
        shown = sorted(sorted(every, key=lambda index: (-every[index].losses, index))[:most])
        return [
            {"index": i, "lives": [[since(one.start), since(one.end), one.host] for one in every[i].lives]}
            for i in shown
        ]

    def last_step(generation: int) -> int:
        return next((one.last for one in reversed(steps.segments) if one.generation <= generation), 0)

    steps = model.steps
    lineage = model.lineage.steps
    turns = [(turn, lineage.position(turn.trainer, turn.step)) for turn in model.lineage.story.turns][-LANES:]
    departures = [(turn.launch, step) for turn, step in turns if turn.kind in ("branch", "rollback")]
    abandoned = [lineage.abandoned(launch, step) for launch, step in departures if launch not in lineage.undone]
    abandoned.append(lineage.undone_curve())
    outages = [
        {"number": i, "step": steps.position(one.trainer, one.resume_step), "spans": one.spans}
        | {"kind": one.kind, "cause": one.cause}
        for i, one in list(enumerate(model.outages, 1))[-MARKS:]
    ]
    ended = model.outages[-1].generation if model.outages else 0
    fatal = [one for one in model.incidents if one.generation >= ended and one.ranks][-LANES:] if steps.count else []
    return {
        "job": model.job,
        "wall": model.wall_s,
        "width": lineage.width,
        "curve": _points(lineage.curve(), CURVE),
        "scalars": [[name, _points(columns, SCALAR_CURVE)] for name, columns in lineage.scalar_curves().items()],
        "turns": [{"kind": turn.kind, "step": step} for turn, step in turns if turn.kind != "not exact"],
        "abandoned": [_points(columns, LOSS_CURVE) for columns in abandoned if len(columns["position"]) > 1][
            -ABANDONED:
        ],
        "outages": outages,
        "unrecovered": [{"step": last_step(one.generation), "kind": one.kind, "cause": one.cause} for one in fatal],
        "incidents": [
            {"time": since(one.time), "kind": one.kind, "cause": one.cause, "ranks": one.ranks[:LANES]}
            for one in model.incidents[-MARKS:]
        ],
        "ranks": lanes(model.ranks, LANES),
        "hosts": lanes(model.hosts, HOST_LANES) if len(model.hosts) > 1 else [],
        "names": model.names,
        "tolerance": [[since(time), hosts] for time, hosts in model.tolerance],
        "tolerance_whole": len(model.tolerance) != model.tolerance.maxlen,
        "checkpoints": [[since(line.time), line.text] for line in model.checkpoints],
        "plans": [[since(line.time), line.text] for line in model.log if line.topic == "plan"],
        "inexact": model.inexact_since,
        "launches": [[i, one.first_step] for i, one in enumerate(model.launches, 1) if one.first_step][1:][-LANES:],
    }
