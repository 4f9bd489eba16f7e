"""The log of granted tie-break claims (state/tie_break.py): the files 0, 1, 2 ... in a folder beside --rdzv-file.

Commit point: the exclusive creation of the next file, whose creator has read all earlier ones. The folder is removed
when its round of the rendezvous is over, so that the hosts of that round win no more ties.
"""

import json
import tempfile
from pathlib import Path

from holdfast.proto.exclusive import await_content, create_from
from holdfast.proto.inputs.records import load_record
from holdfast.proto.inputs.typed import as_type
from holdfast.proto.messages.agent import Term

from ..state.tie_break import Claim, Stamp, Verdict, excludes


def append(folder: Path, claim: Claim) -> Verdict:
    """Grant a claim unless an earlier one excludes it. Raises OSError, or ValueError for a damaged log."""
    with tempfile.TemporaryDirectory(dir=folder, ignore_cleanup_errors=True) as private:
        aside = Path(private) / "claim"
        aside.write_text(_encoded(claim))
        position = 0
        while not create_from(aside, entry := folder / str(position)):
            await_content(entry)
            if excludes(_read(entry), claim):
                return Verdict.REFUSED
            position += 1
    return Verdict.GRANTED


def _encoded(claim: Claim) -> str:
    stamps = [[term.number, term.leader, epoch] for term, epoch in (claim.stamp, claim.known)]
    return json.dumps([sorted(claim.side), stamps])


def _read(entry: Path) -> Claim:
    side, stamps = load_record(entry, list)
    stamp, known = map(_stamp_of, as_type(stamps, list[list[object]]))
    return Claim(frozenset(as_type(side, list[str])), stamp, known)


def _stamp_of(fields: list[object]) -> Stamp:
    number, leader, epoch = fields
    return Term(as_type(number, int), as_type(leader, str)), as_type(epoch, int)
