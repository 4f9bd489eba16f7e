"""Plots for the compare, goodput and lost_time benchmarks. This script runs in an environment that has matplotlib.

python plot.py compare|curves|goodput FILE < JSON
"""

from __future__ import annotations

import json
import sys
import textwrap
from typing import Any

from matplotlib.figure import Figure

COLORS = {"warm": "#17becf", "Holdfast": "#1f77b4", "torchft": "#ff7f0e", "DCP": "#777777"}


def compare(contests: dict[str, dict[str, dict[str, float]]]) -> Figure:
    """Draw one panel per contest and one bar per system, starting with Holdfast."""
    heights = [len(sides) for sides in contests.values()]
    figure = Figure(figsize=(9, 0.3 * sum(heights) + 0.75 * len(heights) + 0.3), layout="constrained")
    panels = figure.subplots(len(heights), squeeze=False, height_ratios=heights)[:, 0]
    for axes, (title, sides) in zip(panels, contests.items(), strict=True):
        for name, one in sides.items():
            error = [[one["median"] - one["min"]], [one["max"] - one["median"]]]
            color = "#1f77b4" if name == "Holdfast" else "#aaaaaa"
            axes.bar_label(axes.barh(name, one["median"], xerr=error, color=color), fmt="%.3g s", padding=4)
        axes.set_title(textwrap.fill(title, 80), loc="left", fontsize=10)
        axes.invert_yaxis()
        axes.margins(x=0.12)
        axes.spines[["top", "right"]].set_visible(False)
    panels[-1].set_xlabel("seconds: median, minimum to maximum; shorter is better")
    return figure


def curves(found: dict[str, list[dict[str, Any]]]) -> Figure:
    """Draw goodput and survival against the number of ranks, with one line per redundancy."""
    figure = Figure(figsize=(10, 3.8), layout="constrained")
    titles = {"goodput": "goodput, %", "survival": "30 days without a return to disk, %"}
    for axes, (key, title) in zip(figure.subplots(1, 2), titles.items(), strict=True):
        for (name, points), marker in zip(found.items(), "osv^x", strict=False):
            axes.semilogx([p["ranks"] for p in points], [100 * p[key] for p in points], marker=marker, label=name)
        axes.set(xlabel="ranks", ylabel=title)
        axes.grid(alpha=0.3)
    figure.axes[0].legend()
    figure.suptitle("Computed by holdfast advise, not measured")
    return figure


def goodput(groups: dict[str, dict[str, list[dict[str, Any]]]]) -> Figure:
    """Draw goodput against the time between failures. The scale is logarithmic in the lost time."""
    figure = Figure(figsize=(10, 4.4), layout="constrained")
    markers = {"measured": {"marker": "s", "ms": 8}, "replayed": {"marker": "D", "ms": 7}}
    for axes, (title, systems) in zip(
        figure.subplots(1, len(groups), squeeze=False, sharey=True)[0], groups.items(), strict=True
    ):
        for name, points in systems.items():
            color = next(color for word, color in COLORS.items() if word in name)
            curve = [(p["mtbf_s"], 1 - p["goodput"]) for p in points if p["kind"] == "computed"]
            axes.loglog(*zip(*curve, strict=True), "o--", color=color, mfc="white", ms=5, lw=1.2, label=name)
            for p in (p for p in points if p["kind"] in markers):
                axes.plot(p["mtbf_s"], 1 - p["goodput"], color=color, **markers[p["kind"]])
        for kind in sorted({p["kind"] for points in systems.values() for p in points}, reverse=True):
            axes.plot([], [], " ", color="black", label=kind, **markers.get(kind, {"marker": "o", "mfc": "white"}))
        ticks, limits = (0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5), axes.get_ylim()
        axes.set_yticks(ticks, [f"{100 - 100 * lost:g} %" for lost in ticks])
        axes.set_xticks((300, 900, 3600, 10800, 28800, 86400), ("5 min", "15 min", "1 h", "3 h", "8 h", "1 day"))
        axes.set(title=title, xlabel="time between failures")
        axes.set_ylim(limits, auto=True)
        axes.minorticks_off()
        axes.grid(alpha=0.3)
        axes.legend(fontsize=8, loc="lower right")
    figure.axes[0].invert_yaxis()
    figure.axes[0].set_ylabel("goodput")
    return figure


if __name__ == "__main__":
    plots = {plot.__name__: plot for plot in (compare, curves, goodput)}
    plots[sys.argv[1]](json.load(sys.stdin)).savefig(sys.argv[2], dpi=110)
