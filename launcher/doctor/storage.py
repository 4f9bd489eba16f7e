"""Tests a checkpoint location with the saver's code: each host commits a checkpoint, and verifies the next host's.

Invariant: everything is written and removed inside one new hidden folder, so a job may be using the location.
"""

import contextlib
import os
import secrets
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

from holdfast.ckpt.remote.location import Place, locate
from holdfast.ckpt.remote.retry import within
from holdfast.ckpt.remote.store import PART_BYTES
from holdfast.ckpt.saver.local_share import Reading
from holdfast.ckpt.saver.step_selection import BRIEF_S, name_of
from holdfast.ckpt.saver.store import store_at
from holdfast.ckpt.universal.retention import committed, remove_objects
from holdfast.ckpt.universal.tools.verify import verify
from holdfast.ckpt.universal.write.save import Part
from holdfast.ckpt.universal.write.writer import Details

from ..agent.services.checkpoint_options import SEEN_S
from .peers import POLL_S, Peers
from .verdicts import Result


@contextlib.contextmanager
def scratch_folder(folder: Path) -> Iterator[None]:
    """Afterwards remove `folder`, and those of its parents that did not exist before and are empty."""
    missing = [parent for parent in folder.parents if not os.path.lexists(parent)]
    try:
        yield
    finally:
        shutil.rmtree(folder, ignore_errors=True)
        for parent in missing:
            with contextlib.suppress(OSError):
                parent.rmdir()


def try_location(peers: Peers, location: str, timeout_s: float) -> list[Result]:
    """Return the hosts' results of the first step that fails, or of the last step."""
    number = peers.gather(lambda: {"number": secrets.randbits(64)})[0]["number"]
    scratch = locate(location) / f".holdfast-doctor-{number:016x}"
    own = scratch / str(peers.index)
    with scratch_folder(scratch) if isinstance(scratch, Path) else contextlib.nullcontext():
        try:
            for step in (lambda: _write(own), lambda: _read(scratch, peers.next), lambda: _remove(own)):
                with within(timeout_s):
                    hosts = peers.gather(step)
                if any("error" in one for one in hosts):
                    break
            return hosts
        finally:
            with contextlib.suppress(OSError), within(10 * BRIEF_S):  # the earlier error is the one to report
                _remove(own)


def _write(folder: Place) -> None:
    store = store_at(folder)
    store.prepare()
    store.create(check_as="the trial folder")
    nbytes = PART_BYTES + 1  # a bucket gets a multipart upload
    with Reading(None, [], lambda: None) as reading:
        store.save(0, [Part("probe", "weight", "U8", (nbytes,), 0, nbytes, os.urandom(nbytes))], reading, Details)


def _read(scratch: Place, writer: int) -> Result:
    checkpoint = scratch / str(writer) / name_of(0)
    until = time.monotonic() + SEEN_S
    while not committed(checkpoint):
        if time.monotonic() > until:
            return {"error": f"{scratch.parent} does not show the checkpoint that host {writer} wrote"}
        time.sleep(POLL_S)
    damage = verify(checkpoint)
    return {"error": f"the checkpoint of host {writer} cannot be read back: {damage[0].message}"} if damage else {}


def _remove(folder: Place) -> None:
    if isinstance(folder, Path):
        shutil.rmtree(folder)
    else:
        remove_objects(folder)
        for path, upload in folder.uploads():
            (folder / path).abort_upload(upload)
