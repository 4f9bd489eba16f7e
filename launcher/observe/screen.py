"""The dashboard that `holdfast top` and the demo show, laid out for a given terminal size. No I/O.

    state and progress │ loss, throughput │ ranks: a table, or a grid by stage if a table does not fit │ recoveries

Colours are mid-tones that are readable on light and dark backgrounds. No information is conveyed by colour alone.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import groupby
from typing import Final

import numpy as np
from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from holdfast.proto.scalars import GRAD_NORM, LEARNING_RATE, VALIDATION_LOSS
from holdfast.proto.units import NONE, format_duration

from ..records.buckets import Column
from ..records.model import SPANS, Outage, RankState, RunModel
from ..records.summary import LIVE, RunSummary, counted, number, summarize

GREEN, RED, AMBER, BLUE, VIOLET, GREY = (f"color({n})" for n in (35, 197, 172, 33, 135, 244))
SPAN_STYLES: Final = (AMBER, "color(203)", VIOLET, BLUE)
ALARM: Final = "bold color(231) on color(161)"
PHASES: Final = {
    "forward": ("F", GREEN),
    "backward": ("B", BLUE),
    "exchange": ("E", VIOLET),
    "optimizer": ("O", VIOLET),
    "snapshot": ("S", VIOLET),
    "validate": ("V", GREEN),
    "waiting": ("w", GREY),
    "starting": ("s", AMBER),
    "recovering": ("R", AMBER),
    "retired": ("-", AMBER),
    **dict.fromkeys(("user", "script"), ("U", GREEN)),
    **dict.fromkeys(("lost", "replacing", "refused"), ("X", RED)),
    **dict.fromkeys(("done", "finished", "ended"), (".", GREY)),
}
SHORT: Final = {"forward": "fwd", "backward": "bwd", "optimizer": "opt", "finished": "done", "no data": "?"}
UNKNOWN: Final = ("?", GREY)
FLASH_S: Final = 3.0
"""How long a failure stays highlighted. Most recoveries finish before the next frame."""
SILENT_S: Final = 5.0
"""The throughput is not shown once the last step is older than this, and than three usual steps."""
BLOCKS: Final = " ▁▂▃▄▅▆▇█"
Row = tuple[int, RankState]
"""A host number and the state of a rank on that host."""


def ranks_now(model: RunModel, now: float) -> list[Row]:
    """Return each rank's newest process, ordered by stage and rank. Events override a silent host's last report."""
    found = {
        rank: (life.host, RankState(rank, 0, life.incarnation, "no data"))
        for rank, lane in model.ranks.items()
        for life in lane.lives[-1:]
    }
    for state in sorted(model.states.values(), key=lambda one: one.time):
        for row in state.ranks:
            host, known = found.get(row.rank, (state.host, row))
            if row.incarnation < known.incarnation:
                found[row.rank] = host, known if known.pid else replace(known, layers=row.layers, phase="starting")
            elif state.is_current(now):
                found[row.rank] = state.host, row
            else:
                phase = "ended" if state.outcome else "no data"
                found[row.rank] = state.host, replace(row, phase=phase, lease_age_s=None)
    for rank, (host, row) in found.items():
        if (lane := model.ranks.get(rank)) is not None and lane.state != "running":
            layers = () if lane.state == "retired" else row.layers
            found[rank] = host, replace(row, phase=lane.state, lease_age_s=None, layers=layers)
    return sorted(found.values(), key=lambda one: (not one[1].layers, one[1].layers, one[1].rank))


def dashboard(model: RunModel, now: float, width: int, height: int, selected: int | None = None) -> RenderableType:
    """Return the dashboard, which needs at least 80 columns and 23 lines. `selected` is the rank to highlight."""
    summary, rows = summarize(model, now), ranks_now(model, now)
    head = heading(model, summary, width)
    chart_lines = 5 if height >= 34 else 3 if height >= 27 else 2
    left = height - len(head) - (chart_lines + 2) - 4
    room = max(3, left - (5 if height >= 34 else 2))
    fresh = (one for one in model.incidents[-64:] if now - one.time < FLASH_S)
    hit = {rank: one.kind for one in fresh for rank in one.ranks}
    ranks: RenderableType
    if len(rows) < room:
        ranks, used, legend = _rank_table(model, rows, hit, selected, width), len(rows) + 1, Text()
    else:
        lines, legend = _rank_grid(rows, hit, selected, width - 4, room - 2)
        one = _rank_table(model, [row for row in rows if row[1].rank == selected], hit, selected, width)
        lines += [Text()] if len(lines) < room - 2 else []
        ranks, used = Group(*lines, one), len(lines) + 2
    return Group(
        *head,
        _charts(model, summary, width, chart_lines),
        frame(ranks, f"{counted(summary.ranks, 'rank')} on {counted(summary.hosts, 'host')}", legend),
        _recoveries(model, summary, width, max(1, left - used)),
    )


def line(*parts: str | tuple[str, str]) -> Text:
    """Build a line that never wraps. Control characters from records and logs are replaced with spaces."""
    text = Text.assemble(*parts, no_wrap=True, overflow="ellipsis")
    text.plain = "".join(char if char.isprintable() else " " for char in text.plain)
    return text


def frame(inside: RenderableType, title: str, below: Text | None = None) -> Panel:
    """A box with a title."""
    top = line((title, "bold default"))
    return Panel(inside, title=top, title_align="left", subtitle=below, subtitle_align="right", border_style=GREY)


def progress(summary: RunSummary, width: int) -> Text:
    """The step, a bar and the time left."""
    step = f" step {number(summary.step)}" + (f" of {summary.until:,} " if summary.until else " ")
    left = f", {format_duration(summary.left_s)} left" if summary.left_s else ""
    times = f" {format_duration(summary.wall_s)}{left}"
    length = max(0, width - len(step) - max(31, len(times) + 1)) if summary.until else 0
    done = round(length * min(1.0, (summary.step or 0) / (summary.until or 1)))
    return line((step, "bold"), ("━" * done, GREEN), ("─" * (length - done), GREY), times)


def heading(model: RunModel, summary: RunSummary, width: int) -> list[Text]:
    """The lines above the boxes."""
    style = {"running": GREEN, "finished": GREEN, "failed": RED, "cut off": RED}.get(summary.outcome, AMBER)
    facts = [
        (f"● {summary.outcome}  ", f"bold {style}"),
        (f"{summary.exactness}  " if summary.outcome != "starting" else "", GREEN if summary.exact else RED),
        (f"goodput {number(summary.goodput, '.1%')}  ", ""),
    ]
    if model.generation and summary.outcome in LIVE:
        hosts = counted(model.tolerated, "host") if summary.hosts > 1 else "ranks, not the host"
        facts.append((f"may lose {hosts}", GREY if summary.hosts == 1 else GREEN if model.tolerated else AMBER))
    name = (f" {summary.job}  ", "bold")
    first = [line(name, *facts)] if len(line(name, *facts)) <= width else [line(name), line(" ", *facts)]
    notes = [model.stop_reason] if model.stop_reason else summary.gaps[:1]
    if summary.outcome == "stalled":
        notes = model.stall.split("; ")[:2]
    elif model.lapse and summary.outcome in LIVE:
        notes = [f"protection missing: {model.lapse}"]
    if bad := _bad_steps_and_devices(model, summary):
        notes.append(bad)
    return [*first, progress(summary, width), *_scalars(summary), *(line((f" {note}", AMBER)) for note in notes)]


def _scalars(summary: RunSummary) -> list[Text]:
    """One line. The validation losses come last, because a narrow terminal cuts off its end."""
    labels = {GRAD_NORM: "grad norm", LEARNING_RATE: "lr"}
    parts: list[str | tuple[str, str]] = []
    for name in sorted(summary.scalars, key=lambda name: name not in labels):
        label = labels.get(name, name.replace(VALIDATION_LOSS, "validation"))
        parts += [(f" {label} ", GREY), f"{number(summary.scalars[name], '.4g')} "]
    return [line(*parts)] if parts else []


def _bad_steps_and_devices(model: RunModel, summary: RunSummary) -> str:
    """One line, with the counts first, because a narrow terminal cuts off its end."""
    counts = [summary.redone, f"{counted(len(model.excluded), 'device')} excluded" if model.excluded else ""]
    details = [one.name for one in model.excluded.values()]
    details += [f"step {model.redone[-1].step:,}: {model.redone[-1].text}"] if model.redone else []
    return f"{', '.join(filter(None, counts))}: {'; '.join(details)}" if details else ""


def sparkline(values: Column, width: int, height: int, floor: float | None = None) -> list[str]:
    """Draw `values` as lines of blocks, top first, resampled to `width`. `floor` is the value at the bottom."""
    values = values[np.isfinite(values)]
    if not len(values) or width < 1:
        return [""] * height
    starts = np.arange(width) * len(values) // width
    means = np.add.reduceat(values, starts) / np.maximum(1, np.diff(starts, append=len(values)))
    low = means.min() if floor is None else floor
    levels = 1 + np.rint((means - low) / (means.max() - low or 1.0) * (8 * height - 1)).astype(int)
    return ["".join(BLOCKS[i] for i in np.clip(levels - 8 * row, 0, 8)) for row in reversed(range(height))]


def _charts(model: RunModel, summary: RunSummary, width: int, height: int) -> Table:
    inner, losses = width // 2 - 4, model.steps.curve()["loss"]
    recent = model.steps.recent[-inner - 1 :]
    # Use the time between commits, so that a recovery shows as a dip.
    between = np.maximum(np.diff(recent["time"]), recent["seconds"][1:])
    rates = np.maximum(1, recent["tokens"][1:]) / between
    rate = float(np.median(rates[-9:])) if len(rates) else None
    speed = f"{number(rate, ',.0f')} tokens/s" if summary.tokens_per_s else f"{number(rate, ',.2f')} steps/s"
    silent_s = model.end - float(recent["time"][-1]) if len(rates) and summary.outcome in LIVE else 0.0
    if silent_s > SILENT_S and (silent_s > 3 * np.median(between) or summary.outcome == "stalled"):
        speed = f"no step for {format_duration(silent_s)}"
    known = losses[np.isfinite(losses)]
    span = f"entire run, from {known[0]:.3f}" if len(known) else "not reported, or NaN" if len(losses) else ""
    charts = (
        (sparkline(losses, inner, height), BLUE, f"loss {number(summary.loss, '.4f')}", span),
        (sparkline(rates, inner, height, 0.0), GREEN, speed, f"last {counted(len(rates), 'step')}"),
    )
    both = Table.grid(expand=True)
    both.add_column(ratio=1)
    both.add_column(ratio=1)
    both.add_row(*(frame(Text("\n".join(rows), style), title, line(note)) for rows, style, title, note in charts))
    return both


def _layers(row: RankState) -> str:
    return "-".join(map(str, dict.fromkeys(row.layers))) or NONE


def _rank_table(model: RunModel, rows: Sequence[Row], hit: dict[int, str], selected: int | None, width: int) -> Table:
    table = Table(box=None, expand=True, padding=(0, 1, 0, 0), pad_edge=False, header_style=GREY)
    widths = {"rank": 6, "layers": 6, "host": 8, "pid": 7, "phase": 15, "step": 9, "lease": 7, "snapshot": 9, "lost": 4}
    names = [name for name in widths if name != "pid" or width >= 90]
    for name in names:
        table.add_column(name, width=widths[name] + (8 if name == "host" and width >= 100 else 0), no_wrap=True)
    for host, row in rows:
        behind = max(0, row.step - row.snapshot_step)
        losses = model.ranks[row.rank].losses if row.rank in model.ranks else 0
        phase = (f"● {row.phase}", PHASES.get(row.phase, UNKNOWN)[1])
        cells: dict[str, str | tuple[str, str]] = {
            "rank": (f"▸ {row.rank}", "bold") if row.rank == selected else f"  {row.rank}",
            "layers": _layers(row),
            "host": model.names.get(host, NONE),
            "pid": str(row.pid or NONE),
            "phase": f"✗ {hit[row.rank]}" if row.rank in hit else phase,
            "step": number(row.step if row.step >= 0 else None),
            "lease": format_duration(row.lease_age_s),
            "snapshot": NONE if row.snapshot_step < 0 else f"{behind} behind" if behind else "current",
            "lost": str(losses or ""),
        }
        table.add_row(*(line(cells[name]) for name in names), style=ALARM if row.rank in hit else None)
    return table


def _rank_grid(
    rows: Sequence[Row], hit: dict[int, str], selected: int | None, width: int, height: int
) -> tuple[list[Text], Text]:
    """Return the grid's lines, by stage, and a legend. If not all fit, show those around the selected rank."""
    digits, lines, at = len(str(max(row.rank for _, row in rows))), list[Text](), 0
    stages = [(layers, list(group)) for layers, group in groupby((row for _, row in rows), _layers)]
    widest = max(len(stage) for _, stage in stages)
    cell = min(digits + 13, max(digits + 3, (width - 12) // widest))
    across = max(1, (width - 12) // cell)
    across -= across % 4 if 4 < across < widest else 0
    legend: dict[str, Text] = {}
    for layers, stage in stages:
        for first in range(0, len(stage), across):
            text = line((("" if first else "ranks" if layers == NONE else f"layers {layers}").ljust(12), GREY))
            for row in stage[first : first + across]:
                letter, style = ("X", ALARM) if row.rank in hit else PHASES.get(row.phase, UNKNOWN)
                word = "lost" if row.rank in hit else row.phase
                sign = word if cell == digits + 13 else SHORT.get(word, word[:4]) if cell >= digits + 6 else letter
                legend |= {sign: line((f"{sign}: {word}", style))} if sign != word else {}
                at, style = (len(lines), f"{style} reverse") if row.rank == selected else (at, style)
                text.append(f" {row.rank:>{digits}} {sign}".ljust(cell), style)
            lines.append(text)
    if len(lines) > height:
        shown = max(1, height - 1)
        first = max(0, min(at - shown // 2, len(lines) - shown))
        more = line((f"lines {first + 1}-{first + shown} of {len(lines)}; arrows scroll", GREY))
        lines = [*lines[first : first + shown], more][:height]
    return lines, Text("  ").join(legend[sign] for sign in sorted(legend))


def _recoveries(model: RunModel, summary: RunSummary, width: int, height: int) -> Panel:
    shown = model.outages[-height:]
    if not shown:
        return frame(line(("none", GREY)), "recoveries")
    table = Table.grid(expand=True, padding=(0, 2, 0, 0))
    table.add_column(no_wrap=True)
    table.add_column(ratio=1, no_wrap=True)
    table.add_column(justify="right", no_wrap=True)
    per_s = max(4, (width - 56) // 3) / (max(one.seconds for one in shown) or 1.0)
    for one in shown:
        table.add_row(
            line((f"step {one.resume_step:,}", GREY)),
            line(("↻ ", BLUE) if one.planned else ("✗ ", RED), one.cause),
            line((format_duration(one.seconds), "bold")),
            _span_bar(one, per_s),
            line((one.verdict, GREY if one.verdict == "restored" else GREEN if one.exact else RED)),
        )
    times = "".join(f"  {name} {format_duration(value)}" for name, value in summary.spans_s.get("total", {}).items())
    legend = Text(" ").join(line((f"■ {span}", style)) for span, style in zip(SPANS, SPAN_STYLES, strict=True))
    return frame(table, counted(summary.recoveries, "recovery") + times, legend)


def _span_bar(outage: Outage, per_s: float) -> Text:
    cells = np.diff(np.rint(np.cumsum(outage.spans) * per_s), prepend=0)
    return line(*(("■" * int(count), style) for count, style in zip(cells, SPAN_STYLES, strict=True)))
