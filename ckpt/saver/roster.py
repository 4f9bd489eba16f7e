"""The list of a job's hosts in its checkpoint folder, from which a minority learns that it was left behind.

The most senior host of a side with a quorum rewrites the list whenever a host is declared lost or joins, and so does
that of a job that has started again. A host is identified by the address of its parity service.
"""

from __future__ import annotations

import logging
from pathlib import Path

from holdfast.proto.recovery.save_duty import HostList, is_left_behind

from ..remote.location import Place
from ..remote.retry import within
from ..universal.disk import Disk, explained
from .step_selection import BRIEF_S

log = logging.getLogger("holdfast.saver")


class Roster:
    """One host's access to the list."""

    def __init__(self, folder: Place) -> None:
        self._file = folder / ".savers" / "hosts"
        self._written = HostList()

    def update(self, address: str, known: HostList) -> None:
        """Write the list if it has changed and that is this host's task. The next call repeats a failed write."""
        if known.addresses[:1] != (address,) or known == self._written:
            return
        content = "\n".join([str(known.number), *known.addresses]).encode()
        try:
            if isinstance(self._file, Path):
                self._file.parent.mkdir(parents=True, exist_ok=True)
                Disk().replace_file(self._file, content)
            else:
                with within(BRIEF_S):
                    self._file.write_bytes(content)
        except OSError as error:
            log.debug("could not write %s: %s", self._file, error)
        else:
            self._written = known

    def excludes(self, address: str, known: HostList) -> bool:
        """Whether other hosts have continued without this one. Raises CheckpointError if that cannot be read."""
        with explained(self._file, "checking whether other hosts have continued"), within(BRIEF_S):
            try:
                number, *addresses = self._file.read_bytes().decode().split()
                return is_left_behind(address, known, HostList(int(number), tuple(addresses)))
            except (FileNotFoundError, ValueError):  # no saver has written it
                return False
