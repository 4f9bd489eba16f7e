"""Runs the trials of `merge --weights greedy` in a folder beside the output, from which `--resume` continues.

    .OUT.greedy/scores/DIGEST     one score, named after the command, the options and the members' contents
    .OUT.greedy/candidate/OUT     the average that is being scored
    OUT.trials.json               the record for the user

Renaming a score's file commits its trial, so a crash loses at most the current one. The folder is removed once the
output is complete.
"""

import argparse
import contextlib
import fcntl
import json
import os
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import xxhash

from ..remote.location import Place
from ..universal.accounting import CONFIGS, is_private
from ..universal.disk import Disk, explained, place_of, refuse_existing
from ..universal.errors import UsageError
from ..universal.read import Reader
from ..universal.tools.greedy import Members, Trial, search
from ..universal.tools.merge import MERGE_BYTES
from ..universal.view import blocks, is_optimizer
from .console import Console, plain
from .evaluation import parse_command, score_of


class Soup:
    """One search. `write` writes the average of some of the `readers` to a path."""

    def __init__(
        self,
        readers: Sequence[Reader],
        write: Callable[[Members, Place], object],
        arguments: argparse.Namespace,
        console: Console,
    ) -> None:
        self._readers = readers
        self._write = write
        self._arguments = arguments
        self._console = console
        self._command = parse_command(arguments.evaluate)
        self._target = place_of(arguments.out)
        beside = self._target.absolute().parent if isinstance(self._target, Path) else Path.cwd()
        self._folder = beside / f".{self._target.name}.greedy"
        self._record = beside / f"{self._target.name}.trials.json"
        self._disk = Disk()
        self._digests: list[str] = []
        self._earlier: set[Path] = set()

    @contextlib.contextmanager
    def chosen(self, ranking: Sequence[float] | None) -> Iterator[tuple[Members, dict[str, Any]]]:
        """Yield the members and the record of the search. The scores are retained unless the block succeeds."""
        refuse_existing(self._target, parent=True)
        with self._locked():
            self._earlier = {*(self._folder / "scores").iterdir()}
            self._digests = [_digest(reader) for reader in self._readers]
            trials: list[Trial] = []
            for trial in search(self._digests, self._score, maximize=self._arguments.maximize, ranking=ranking):
                trials.append(trial)
                self._console.note(self._progress(trials))
                self._disk.replace_file(self._record, json.dumps(self._described(trials), indent=2).encode() + b"\n")
            kept = [trial for trial in trials if trial.outcome == "kept"]
            if not kept:
                self._disk.remove_tree(self._folder)  # a corrected command must not get these scores again
                raise UsageError("no checkpoint has a finite score", next="check the command of --evaluate")
            members = kept[-1].members
            self._console.note(
                f"the soup has {len(members)} of {len(self._readers)} checkpoints and scores {kept[-1].score:.6g}"
            )
            yield members, self._described(trials)
            self._disk.remove_tree(self._folder)

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        with explained(self._folder, "creating the folder for the trials"):
            (self._folder / "scores").mkdir(parents=True, exist_ok=True)
            fd = os.open(self._folder, os.O_RDONLY)
        try:
            with contextlib.suppress(OSError):  # some file systems have no locks
                try:
                    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    raise UsageError("another merge is writing this target", target=str(self._target)) from None
            yield
        finally:
            os.close(fd)

    def _score(self, members: Members) -> float:
        given = self._arguments
        options = (given.to, given.moments, given.masters, given.int_policy if len(members) > 1 else "")
        identity = (self._command, options, sorted(self._digests[index] for index in members))
        saved = self._folder / "scores" / xxhash.xxh3_128_hexdigest(json.dumps(identity).encode())
        if saved in self._earlier and not given.resume:  # The same command may now run other code, or read other data.
            raise UsageError(
                f"an interrupted merge has left scores in {self._folder}",
                next="add --resume if the evaluation still measures the same, and otherwise remove that folder",
            )
        with contextlib.suppress(FileNotFoundError, ValueError):
            return float(saved.read_bytes())
        candidate = self._folder / "candidate" / self._target.name
        if candidate.parent.exists():
            self._disk.remove_tree(candidate.parent)
        candidate.parent.mkdir()
        try:
            self._write(members, candidate)
            score = score_of(self._command, candidate, self._folder)
            self._disk.replace_file(saved, repr(score).encode())
        finally:
            self._disk.remove_tree(candidate.parent)
        return score

    def _progress(self, trials: Sequence[Trial]) -> str:
        trial = trials[-1]
        is_ranking = trial.outcome == "ranked"
        number = sum((earlier.outcome == "ranked") == is_ranking for earlier in trials)
        text = f"{number}/{len(self._readers)} {self._arguments.sources[trial.members[-1]]}: {trial.score:.6g}"
        return f"alone {text}" if is_ranking else f"adding {text}, {trial.outcome}"

    def _described(self, trials: Sequence[Trial]) -> dict[str, Any]:
        """The command is left out, because it may contain a token and the record travels with the model."""
        paths = self._arguments.sources
        listed = [
            {
                "members": [paths[index] for index in trial.members],
                "score": plain(trial.score),
                "outcome": trial.outcome,
            }
            for trial in trials
        ]
        best: dict[str, Any] = next((trial for trial in reversed(listed) if trial["outcome"] == "kept"), {})
        return {
            "members": best.get("members", []),
            "score": best.get("score"),
            "maximize": self._arguments.maximize,
            "trials": listed,
        }


def _digest(reader: Reader) -> str:
    """Identify a model by its tensors and its configuration."""
    checkpoint = reader.checkpoint
    found = xxhash.xxh3_128(json.dumps([checkpoint.metadata.get(topic) for topic in CONFIGS], sort_keys=True).encode())
    for key, tensor in sorted(checkpoint.states.items()):
        if not (is_private(tensor) or is_optimizer(tensor)):
            found.update(repr((key, tensor.dtype, tensor.shape)).encode())
            for block in blocks(tensor, nbytes=MERGE_BYTES):
                found.update(reader.read(*key, block))
    return found.hexdigest()
