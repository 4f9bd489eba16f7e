"""`prune`: copy a checkpoint without unneeded state, or remove old checkpoints from a run folder.

    prune CHECKPOINT OUT [--drop optimizer,rng]                      writes a smaller copy; the original stays
    prune RUNS --keep-last 3 [--keep-best 2 --metric trainer.loss]   removes old ones, never the newest

A checkpoint is made unreadable before any of its files is deleted: by a rename, or at a URL by deleting COMMIT.
"""

import argparse
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from holdfast.proto.units import format_size

from ..remote.location import Location, Place
from ..saver.experiment import stored_in
from ..saver.interval import milestones, parse_interval
from ..universal.disk import Disk, explained, place_of
from ..universal.errors import UsageError
from ..universal.nan_probe import has_nan_weights
from ..universal.retention import NAME, Candidate, committed, plan_prune, prune
from ..universal.spared import spared
from ..universal.tools.adopt import default_home
from ..universal.tools.metrics import available, metric_of
from ..universal.tools.plan import Wanted
from ..universal.tools.pruning import DROPS, holds, pruned
from ..universal.view import View
from . import transfer
from .arguments import Parser, add_layout, add_writing
from .console import Console
from .run_listing import RunListing, SavedCheckpoint, list_run
from .source import open_reader
from .targets import TO

EXAMPLES: Final = """\
  holdfast ckpt prune run/step-00000100 small
  holdfast ckpt prune checkpoints/global_step100 weights --drop optimizer,masters,rng
  holdfast ckpt prune last.ckpt small.ckpt --to source --drop optimizer,scheduler,training
  holdfast ckpt prune run --keep-last 3 --dry-run
  holdfast ckpt prune run --keep-last 2 --keep-best 3 --metric trainer.loss --best min"""


def add(parser: Parser) -> None:
    parser.epilog = f"{parser.epilog}\n\n{TO}"
    parser.add_argument("source", help="a checkpoint, or a run folder with --keep-last")
    parser.add_argument("target", nargs="?", help="output path of the smaller checkpoint")
    parser.add_argument(
        "--drop", default="optimizer", metavar="A,B", help=f"state to drop: {', '.join(DROPS)} (default: optimizer)"
    )
    parser.add_argument(
        "--to",
        default="holdfast",
        metavar="TARGET",
        help="output format, see the list of targets; `source` keeps the input's format (default: holdfast)",
    )
    parser.add_argument("--keep-last", type=int, metavar="N", help="remove all but the newest N checkpoints of a run")
    parser.add_argument(
        "--keep-best", type=int, default=0, metavar="N", help="also keep the best N checkpoints, ranked by --metric"
    )
    parser.add_argument(
        "--metric", default="", metavar="KEY", help="metadata key of a number to rank by, such as trainer.loss"
    )
    parser.add_argument(
        "--best",
        choices=("min", "max"),
        default="min",
        help="whether the lowest or highest --metric is best (default: min)",
    )
    add_layout(parser)
    add_writing(parser)


def run(arguments: argparse.Namespace, console: Console) -> int:
    if arguments.keep_last is not None:
        if arguments.target is not None:
            raise UsageError(
                "--keep-last removes checkpoints from a run folder and takes no target", target=arguments.target
            )
        return _run_folder(arguments, console)
    if arguments.target is None:
        raise UsageError("pass a target for the smaller checkpoint, or --keep-last N for a run folder")
    drops = arguments.drop.split(",")
    if not set(drops) <= set(DROPS):
        raise UsageError("unknown kind of state in --drop", drop=arguments.drop, known=list(DROPS))
    with open_reader(
        arguments, arguments.source, console, layer_numbers=arguments.to in (transfer.HOLDFAST, "source")
    ) as reader:
        source = reader.checkpoint
        absent = [kind for kind in drops if not holds(source, kind)]
        if absent == drops:
            raise UsageError(
                f"--drop {arguments.drop} has no effect: the checkpoint has no such state",
                next="use `holdfast ckpt inspect` to list its contents, or `holdfast ckpt convert` to copy it",
            )
        if absent:
            console.note(f"there is nothing to drop for {', '.join(absent)}")
        spec = transfer.target_spec(arguments.to, source)
        transfer.note_own_format(source, spec, console)
        with View(pruned(source, drops), [reader]) as view:
            wanted = Wanted(weights_only=spec == transfer.HOLDFAST)
            job = transfer.Transfer(target=place_of(arguments.target), spec=spec, wanted=wanted)
            return transfer.run(view, job, arguments, console)


# ---- run folders --------------------------------------------------------------------------------------------


def _run_folder(arguments: argparse.Namespace, console: Console) -> int:
    folder = place_of(arguments.source)
    with explained(folder, "listing a folder"):
        if not folder.is_dir():
            raise UsageError("no such folder", path=str(folder))
    if arguments.keep_last < 1:
        raise UsageError(
            "--keep-last must be at least 1: the newest checkpoint is always kept", keep_last=arguments.keep_last
        )
    if arguments.keep_best and not arguments.metric:
        raise UsageError("--keep-best needs a --metric")
    listing = list_run(folder)
    for name, reason in listing.untouched.items():
        console.note(f"{name} stays: {reason}")
    if not listing.series and not listing.untouched:
        console.note(f"there are no checkpoints directly in {folder}")
    unwanted = [name for series in listing.series for name in _unwanted(series, arguments, console)]
    reasons = {name: f"it is referenced by {referrer}" for name, referrer in listing.protected.items()}
    reasons |= spared(folder, unwanted)
    reasons |= dict.fromkeys(_milestones(folder, listing), "it is a milestone of --checkpoint-keep-every")
    for name in filter(reasons.__contains__, unwanted):
        console.note(f"{name} stays: {reasons[name]}")
    names = [name for name in unwanted if name not in reasons]
    sizes = {name: _size(folder / name) for name in names}
    if not arguments.dry_run:
        manifests = [home.name for name in names if committed(home := default_home(folder / name))]
        prune(folder, [*manifests, *names], _FilesAndFolders())
    freed = sum(sizes.values())
    kept = [one.name for series in listing.series for one in series if one.name not in names]
    value = {"path": str(folder), "removed": names, "kept": kept, "bytes": freed, "dry_run": arguments.dry_run}
    word = "would remove" if arguments.dry_run else "removed"
    lines = [f"{word} {name} ({format_size(sizes[name])})" for name in names]
    summary = f"{folder}: {word} {len(names)}, {format_size(freed)}; {len(kept) + len(listing.untouched)} stay"
    console.result({**value, "untouched": list(listing.untouched)}, [*lines, summary])
    return 0


def _milestones(folder: Place, listing: RunListing) -> list[str]:
    experiment = stored_in(folder.parent if folder.name.startswith("trainer-") else folder)
    if experiment is None or not (every := parse_interval(experiment.keep_every)):
        return []
    found = [saved for series in listing.series for saved in series if NAME.match(saved.name)]
    steps = milestones({saved.step: metric_of(saved.checkpoint, "trainer.time") for saved in found}, every)
    return [saved.name for saved in found if saved.step in steps]


def _unwanted(series: Sequence[SavedCheckpoint], arguments: argparse.Namespace, console: Console) -> list[str]:
    """The checkpoints of one series that are not among the newest or the best, or the last without NaNs."""
    key = arguments.metric
    found = [Candidate(one.name, one.step, metric_of(one.checkpoint, key) if key else None) for one in series]
    unrated = [one.name for one in found if key and one.metric is None]
    if len(unrated) == len(found) > arguments.keep_last:
        message = f"--keep-best has no effect: no checkpoint records {key}; nothing was removed"
        raise UsageError(message, checkpoint=series[-1].name, next=available(series[-1].checkpoint))
    if unrated:
        console.note(f"these checkpoints do not record {key} and cannot count as best: {', '.join(unrated)}")
    names = plan_prune(found, keep_last=arguments.keep_last, keep_best=arguments.keep_best, best=arguments.best)
    finite = next((one.name for one in reversed(series) if names and not has_nan_weights(one.checkpoint)), "")
    if finite in names:
        console.note(f"{finite} stays: the weights in all later checkpoints contain NaNs")
    return [name for name in names if name != finite]


def _size(path: Place) -> int:
    if isinstance(path, Location):
        with explained(path, "listing a folder"):
            return sum(path.files().values())
    files = [Path(folder, name) for folder, _, names in os.walk(path) for name in names] if path.is_dir() else [path]
    return sum(file.lstat().st_size for file in files)


class _FilesAndFolders(Disk):
    """A Disk that also removes single files, because Lightning's checkpoints are not folders."""

    def remove_tree(self, path: Path) -> None:
        if path.is_dir():
            super().remove_tree(path)
        else:
            self.unlink(path)
