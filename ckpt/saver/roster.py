"""The list of a job's hosts in its checkpoint folder, from which a minority learns that it was left behind.

The most senior host of a side with a quorum rewrites the list whenever a host is declared lost or joins, and so does
that of a job that has started again. A host is identified by the address of its parity service.
"""

import logging
import os
import re
from pathlib import Path
from typing import Final

from holdfast.proto.inputs.limits import TEXT_BYTES
from holdfast.proto.recovery.save_duty import HostList, is_left_behind

from ..remote.location import Place
from ..remote.retry import within
from ..universal.disk import Disk, explained
from ..universal.own_files import head_of, own_place
from .step_selection import BRIEF_S

log = logging.getLogger("holdfast.saver")

_SHARED: Final = ".savers"
_HOSTS: Final = "hosts"


def shared_in(folder: Place) -> Place:
    """The subfolder for this list, and for the proof that all hosts see one folder. Raises OSError."""
    return own_place(folder / _SHARED, _is_shared) if isinstance(folder, Path) else folder / _SHARED


def _is_shared(path: Path) -> bool:
    if path.is_symlink() or not path.is_dir():
        return False
    return any(re.fullmatch(rf"{_HOSTS}|\.{_HOSTS}\.tmp-.*|.*\.job", name) for name in os.listdir(path) or [_HOSTS])


class Roster:
    """One host's access to the list."""

    def __init__(self, folder: Place) -> None:
        self._folder = folder
        self._written = HostList()

    def update(self, address: str, known: HostList) -> None:
        """Write the list if it has changed and that is this host's task. The next call repeats a failed write."""
        if known.addresses[:1] != (address,) or known == self._written:
            return
        content = "\n".join([str(known.number), *known.addresses]).encode()
        try:
            if isinstance(file := shared_in(self._folder) / _HOSTS, Path):
                file.parent.mkdir(parents=True, exist_ok=True)
                Disk().replace_file(file, content)
            else:
                with within(BRIEF_S):
                    file.write_bytes(content)
        except OSError as error:
            log.debug("could not write the list of hosts in %s: %s", self._folder, error)
        else:
            self._written = known

    def excludes(self, address: str, known: HostList) -> bool:
        """Whether other hosts have continued without this one. Raises CheckpointError if that cannot be read."""
        with explained(self._folder, "checking whether other hosts have continued"), within(BRIEF_S):
            try:
                content = head_of(shared_in(self._folder) / _HOSTS, TEXT_BYTES) or b""
                number, *addresses = content.decode().split()
                return is_left_behind(address, known, HostList(int(number), tuple(addresses)))
            except ValueError:  # no saver has written it
                return False
