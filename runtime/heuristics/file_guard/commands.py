"""Lists the paths that a command line passes to rm, mv and cp, so that the guard can protect them first. No writes.

The command always runs as it is. A path that is listed needlessly keeps its file, and one that is missed is as
unprotected as any other that a child process changes.
"""

import glob
import itertools
import os
import re
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from .ownership import resolved

PROGRAMS: Final = ("rm", "mv", "cp")
SHELLS: Final = ("sh", "bash", "dash", "zsh")
_SEPARATORS: Final = frozenset(";&|()\n")
_KEYWORDS: Final = frozenset(("then", "else", "do", "{"))


@dataclass(frozen=True, slots=True)
class Change:
    """A file or folder that a command may destroy."""

    path: str
    new_paths: tuple[str, ...] = ()
    """Where it may be afterwards."""
    in_place: bool = False


def changes(command: Any, folder: str) -> Iterator[Change]:
    """`command` is a line for the shell or a sequence of words, and `folder` its working directory."""
    if isinstance(command, (str, bytes, os.PathLike)):
        yield from _of_line(os.fsdecode(command), folder)
    elif isinstance(command, (list, tuple)):  # An iterator could be read only once.
        yield from _of_words(list(map(os.fsdecode, command)), folder)


def _of_line(line: str, folder: str) -> Iterator[Change]:
    without_descriptors = re.sub(r"(?<=\s)\d(?=[<>])", "", line)  # as in 2>/dev/null
    lexer = shlex.shlex(without_descriptors, posix=True, punctuation_chars=";&|()<>\n")
    lexer.whitespace = " \t"
    lexer.whitespace_split = True
    for _, tokens in itertools.groupby(lexer, _SEPARATORS.issuperset):
        arguments = itertools.takewhile(lambda token: not token.startswith((">", "<")), tokens)
        words = list(itertools.dropwhile(_KEYWORDS.__contains__, arguments))
        if words and os.path.basename(words[0]) in (*PROGRAMS, "cd"):
            words = [word for token in words for word in _expanded(token, folder)]
        if len(words) == 2 and words[0] == "cd":
            folder = os.path.join(folder, words[1])
        yield from _of_words(words, folder)


def _expanded(token: str, folder: str) -> list[str]:
    word = os.path.expanduser(os.path.expandvars(token))
    return sorted(glob.glob(word, root_dir=folder)) or [word]


def _of_words(words: Sequence[str], folder: str) -> Iterator[Change]:
    if len(words) < 2:
        return
    program = os.path.basename(words[0])
    if program in SHELLS and words[1] == "-c" and len(words) > 2:
        yield from _of_line(words[2], folder)
    if program not in PROGRAMS:
        return
    paths = [resolved(os.path.join(folder, word)) for word in words[1:] if word and not word.startswith("-")]
    if program == "rm":
        yield from map(Change, paths)
        return
    for source in paths[:-1]:
        targets = paths[-1], os.path.join(os.path.realpath(paths[-1]), os.path.basename(source))
        files = list(filter(os.path.isfile, targets))
        if program == "mv":
            yield from map(Change, files)
            yield Change(source, new_paths=targets)
        elif os.path.isfile(source):
            overwritten = set(map(os.path.realpath, files)) - {os.path.realpath(source)}
            yield from (Change(file, in_place=True) for file in overwritten)
