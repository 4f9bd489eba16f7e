"""The log of granted tie-break claims (state/tie_break.py): the files 0, 1, 2 ... in a folder beside --rdzv-file.

Commit point: the exclusive creation of the next file, whose creator has read all earlier ones. The folder is removed
when its round of the rendezvous is over, so that the hosts of that round win no more ties.
"""

from __future__ import annotations

import json
import tempfile
from pathlib import Path

from holdfast.proto.exclusive import await_content, create_from
from holdfast.proto.messages.agent import Term

from ..state.tie_break import Claim, Verdict, excludes


def append(folder: Path, claim: Claim) -> Verdict:
    """Grant a claim unless an earlier one excludes it. Raises OSError, or ValueError for a damaged log."""
    with tempfile.TemporaryDirectory(dir=folder, ignore_cleanup_errors=True) as private:
        aside = Path(private) / "claim"
        aside.write_text(_encoded(claim))
        position = 0
        while not create_from(aside, entry := folder / str(position)):
            await_content(entry)
            if excludes(_decoded(entry.read_text()), claim):
                return Verdict.REFUSED
            position += 1
    return Verdict.GRANTED


def _encoded(claim: Claim) -> str:
    stamps = [[term.number, term.leader, epoch] for term, epoch in (claim.stamp, claim.known)]
    return json.dumps([sorted(claim.side), stamps])


def _decoded(text: str) -> Claim:
    side, stamps = json.loads(text)
    stamp, known = ((Term(number, leader), epoch) for number, leader, epoch in stamps)
    return Claim(frozenset(side), stamp, known)
