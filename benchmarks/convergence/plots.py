"""PNG plots of a campaign: the time to a target loss, or else curves and impulse responses.

The plots are skipped if matplotlib is missing. They use Okabe and Ito's colour-blind-safe palette, and dash patterns so
that colour is never the only distinction.
"""

import math
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, Final

from holdfast.benchmarks.convergence import to_target
from holdfast.benchmarks.convergence.campaign import HIGHEST, IMPULSE_AFTER, IMPULSE_AT
from holdfast.benchmarks.convergence.methods import METHODS
from holdfast.benchmarks.convergence.results import Results
from holdfast.benchmarks.convergence.settings import STAGES
from holdfast.benchmarks.convergence.trace import RATES

STYLE: Final[Mapping[str, tuple[str, Any, float]]] = {
    "none": ("#000000", "-", 1.8),
    "swap-only": ("#000000", (0, (1, 1.5)), 1.5),
    "stale-50": ("#0072B2", "-", 2.0),
    "stale-10": ("#0072B2", (0, (4, 1.5)), 1.5),
    "checkfree": ("#E69F00", "-", 1.8),
    "checkfree+": ("#D55E00", (0, (5, 1.5)), 1.8),
    "best": ("#882255", "-", 1.8),
    "copy": ("#56B4E9", (0, (3, 1, 1, 1)), 1.5),
    "uniform": ("#009E73", (0, (2, 1)), 1.5),
    "random": ("#CC79A7", (0, (1, 1)), 1.8),
    "rollback-10": ("#999999", (0, (4, 1.5)), 1.3),
    "rollback-50": ("#777777", (0, (2, 1)), 1.3),
    "rollback-100": ("#777777", "-", 1.5),
}
CURVES: Final = ("none", "stale-50", "checkfree", "checkfree+", "random", "rollback-100", "rollback-10")
MARKERS: Final = ("o", "s", "D", "^", "v")
RATE_COLORS: Final = ("#56B4E9", "#E69F00", "#D55E00")
RATIO_TICKS: Final = (1, 1.25, 1.5, 2, 3, 4, 6, 10)
RATIO_FLOOR: Final = 0.9


def draw(results: Results, folder: Path) -> list[str]:
    """Draw every plot that has data, and return the file names. Without matplotlib, print a warning instead."""
    try:
        import matplotlib
    except ImportError:
        print("convergence: no plots: they need matplotlib (pip install matplotlib)", file=sys.stderr)
        return []
    matplotlib.use("Agg")
    from matplotlib import pyplot

    pyplot.rcParams.update(
        {
            "font.size": 9,
            "axes.spines.top": False,
            "axes.spines.right": False,
            "axes.grid": True,
            "grid.color": "#e6e6e6",
            "grid.linewidth": 0.6,
            "legend.frameon": False,
            "savefig.dpi": 110,
            "figure.constrained_layout.use": True,
        }
    )
    made = []
    wanted = {"curves": curves, "impulse": impulses}
    for name, make in ({"time": time_to_target} if results.settings.limit else wanted).items():
        figure = make(pyplot, results)
        if figure is not None:
            figure.savefig(folder / f"{name}.png")
            pyplot.close(figure)
            made.append(f"{name}.png")
    return made


def curves(pyplot: Any, results: Results) -> Any:
    """Plot validation loss over iterations, with one panel per seed and the failures below it."""
    if not results.seeds:
        return None
    figure, axes = pyplot.subplots(
        2, len(results.seeds), figsize=(4.0 * len(results.seeds), 4.6), sharex=True, sharey="row", squeeze=False,
        gridspec_kw={"height_ratios": [5, 1]},
    )  # fmt: skip
    for column, seed in enumerate(results.seeds):
        axis, below = axes[0][column], axes[1][column]
        for name in CURVES:
            line = results.line("all", HIGHEST, METHODS[name], seed)
            if line is not None:
                _line(axis, name, *zip(*line["validation"], strict=True))
        failures = results.failures(seed)
        _mark(axis, below, failures)
        axis.set_title(f"seed {seed}: {len(failures)} stages lost", loc="left")
        below.set_xlabel("iteration")
    _scale(axes[0][0], results)
    axes[0][0].set_ylabel("validation loss (nats per byte)")
    axes[1][0].set_ylabel("lost stage")
    _legend(figure, axes[0][0])
    figure.suptitle(f"All stages may fail, {HIGHEST} (p = {RATES[HIGHEST]} per stage and iteration)", fontsize=10)
    return figure


def time_to_target(pyplot: Any, results: Results) -> Any:
    """Plot the time to the target loss by each clock, with a bar for the mean and a dot for each seed."""
    if not results.seeds:
        return None
    figure, axes = pyplot.subplots(1, len(to_target.CLOCKS), figsize=(12.5, 5.2), sharey=True)
    for axis, clock in zip(axes, to_target.CLOCKS, strict=True):
        for row, contender in enumerate(to_target.CONTENDERS):
            for offset, label, color in zip((-0.27, 0.0, 0.27), RATES, RATE_COLORS, strict=True):
                _bar(axis, row + offset, to_target.ratios(results, contender, label, clock), color)
        axis.axvline(1.0, color="black", linewidth=1)
        axis.set_xscale("log")
        axis.set_xticks(RATIO_TICKS, [f"{tick:g}" for tick in RATIO_TICKS])
        axis.set_xlim(RATIO_FLOOR, 1.1 * axis.dataLim.xmax)
        axis.minorticks_off()
        axis.grid(visible=False, axis="y")
        axis.set_title(clock, loc="left")
    titles = [one.title + " *" * bool(one.local_overhead) for one in to_target.CONTENDERS]
    axes[0].set_yticks(range(len(titles)), titles)
    axes[0].invert_yaxis()
    handles = [pyplot.Rectangle((0, 0), 1, 1, color=color) for color in RATE_COLORS]
    figure.legend(handles, [f"failure rate {label}" for label in RATES], loc="outside upper right", ncols=len(RATES))
    figure.supxlabel(
        "To the target loss, relative to a run without failures or protection; shorter is better. Bars are means, and "
        "dots are seeds.\n* Not implemented in Holdfast, so its extra computation is modelled on this machine too.",
        fontsize=9,
    )
    return figure


def _bar(axis: Any, height: float, values: Sequence[float], color: str) -> None:
    finite = [value for value in values if math.isfinite(value)]
    axis.plot(finite, [height] * len(finite), "k.", markersize=4)
    if values and finite == values:
        axis.barh(height, fmean(values) - 1.0, 0.25, left=1.0, color=color, zorder=1.8)
    else:
        note = "a seed did not reach the target" if values else "not measured"
        axis.text(1.02, height, note, color="#666666", fontsize=7, va="center")


def impulses(pyplot: Any, results: Results) -> Any:
    """Plot the jump in loss after each stage fails, and what remains of it after 10 and 40 iterations."""
    if not results.impulses:
        return None
    names = list(dict.fromkeys(line["of"] for line in results.impulses))
    figure, axes = pyplot.subplots(1, len(IMPULSE_AFTER), figsize=(11.5, 3.6), sharey=True)
    for panel, (axis, after) in enumerate(zip(axes, IMPULSE_AFTER, strict=True)):
        for number, name in enumerate(names):
            points = [(line["stage"], _jump(results, line, panel)) for line in results.impulses if line["of"] == name]
            for stage, jump in points:
                if stage >= 0 and jump is not None:
                    at = stage + 1 + 0.13 * (number - 2)
                    axis.plot(at, max(jump, 1e-3), color=STYLE[name][0], markeredgewidth=1.3, **_hollow(number))
        axis.set_title("right after" if not after else f"{after} iterations later", loc="left")
        axis.set_yscale("log")
        axis.set_xticks(range(1, STAGES + 1), [f"S{stage}" for stage in range(1, STAGES + 1)])
    axes[0].set_ylabel("validation loss above no failure (nats)\nclipped at 0.001")
    for number, name in enumerate(names):
        axes[-1].plot([], [], color=STYLE[name][0], label=METHODS[name].title, **_hollow(number))
    axes[-1].legend(fontsize=8)
    figure.suptitle(f"One stage lost after step {IMPULSE_AT}, one mark per seed", fontsize=10)
    return figure


def _hollow(number: int) -> dict[str, Any]:
    return {"marker": MARKERS[number % len(MARKERS)], "linestyle": "none", "markerfacecolor": "none", "markersize": 5}


def _jump(results: Results, line: Mapping[str, Any], panel: int) -> float | None:
    """Return the loss above the run without a failure that has the same stage order."""
    plain = "checkfree+" if METHODS[line["of"]].swapped else "checkfree"
    for other in results.impulses:
        if (other["of"], other["stage"], other["seed"]) == (plain, -1, line["seed"]):
            return float(line["values"][panel] - other["values"][panel])
    return None


# ---- shared ------------------------------------------------------------------------------------------------


def _line(axis: Any, name: str, x: Sequence[float], y: Sequence[float]) -> None:
    color, dash, width = STYLE[name]
    axis.plot(x, y, color=color, linestyle=dash, linewidth=width, label=METHODS[name].title)


def _mark(axis: Any, below: Any, failures: Sequence[Sequence[int]]) -> None:
    """A faint line through the curves at each failure, and in the strip below a mark at the stage's height."""
    for at, _ in failures:
        axis.axvline(at, color="#bbbbbb", linewidth=0.7, zorder=0)
    below.plot([at for at, _ in failures], [stage + 1 for _, stage in failures], "kx", markersize=4.5)
    below.set_ylim(STAGES + 0.6, 0.4)
    below.set_yticks([1, STAGES], ["S1", f"S{STAGES}"])


def _scale(axis: Any, results: Results) -> None:
    """Limit the y axis to the later part of training, where the methods differ."""
    unbroken = [loss for seed in results.seeds for _, loss in results.unbroken(seed)["validation"]]
    axis.set_ylim(min(unbroken) - 0.05, min(max(unbroken), min(unbroken) + 1.1))


def _legend(figure: Any, axis: Any) -> None:
    handles, labels = axis.get_legend_handles_labels()
    figure.legend(handles, labels, loc="outside lower center", ncols=len(labels), fontsize=8.5)
