"""Plots for the compare and goodput benchmarks. This script runs in an environment that has matplotlib.

python plot.py compare|curves FILE < JSON
"""

import json
import sys
import textwrap
from typing import Any

from matplotlib.figure import Figure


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


if __name__ == "__main__":
    plots = {plot.__name__: plot for plot in (compare, curves)}
    plots[sys.argv[1]](json.load(sys.stdin)).savefig(sys.argv[2], dpi=110)
