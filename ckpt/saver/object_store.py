"""A folder of checkpoints in object storage, which has neither renames nor locks, and may be unreachable."""

import contextlib
import json
import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence

from ..remote.location import Location, Place
from ..remote.retry import within
from ..universal.disk import explained
from ..universal.errors import ObjectStoreError
from ..universal.manifest import decode, encode
from ..universal.model import Checkpoint
from ..universal.retention import NAME, committed, committed_steps, own_pointer, remove_objects
from ..universal.write.object_commit import commit, finish, has_other_objects, new_id, sweep
from ..universal.write.save import Part
from ..universal.write.upload import upload_payload
from ..universal.write.writer import Details
from .attempt import LEFTOVER, Attempt
from .board import ObjectBoard
from .local_share import Reading
from .parts import Work, merge
from .shared_page import LISTED_STEPS
from .step_selection import BRIEF_S, target_of, trainer_folders

log = logging.getLogger("holdfast.saver")


def _is_users(place: Location) -> bool:
    return place.is_file() or (has_other_objects(place.files()) and not committed(place))


class ObjectStore:
    """See CheckpointStore. `publish` is called with the steps that are found committed."""

    def __init__(
        self,
        folder: Location,
        archive: bool,
        publish: Callable[[Iterable[int]], None],
        companions: Callable[[], Mapping[str, bytes]] = dict,
    ) -> None:
        self._companions = companions
        self._folder = folder
        self._archive = archive
        self._publish = publish
        self._known: dict[int, Place] = {}
        self._latest: str | None = None
        """What "latest" contained before the last listing by refresh()."""

    def prepare(self) -> None:
        """Also check that a job can write to the folder."""
        probe = self._folder / f".probe-{os.urandom(8).hex()}"
        with explained(self._folder, "checking access"):
            probe.write_bytes(b"")
            try:
                probe.write_bytes(b"", exclusive=True)
                log.warning(
                    "the server of %s ignores conditional writes: never let two jobs write there at once", self._folder
                )
            except FileExistsError:
                pass
            probe.unlink()
            for one in (self._folder, *(self._folder / path.name for path in trainer_folders(self._folder))):
                for path in reversed(one.iterdir()):
                    if NAME.match(path.name):
                        if committed(path):
                            break
                        finish(path)

    def create(self, *, check_as: str = "") -> None:
        """Do nothing: a prefix need not be created, and prepare() has checked the access."""

    def steps(self) -> dict[int, Place]:
        """Return the last answer if the store gives none within BRIEF_S."""
        with contextlib.suppress(OSError, ObjectStoreError):
            self._folder.connect()  # imports take time, which must not count as an outage
            with within(BRIEF_S):
                self._list()
        return self._known

    def refresh(self) -> None:
        """This takes one request while "latest" names the same checkpoint."""
        with contextlib.suppress(OSError, ObjectStoreError), within(BRIEF_S):
            latest = own_pointer(self._folder)
            if latest is None or latest != self._latest:
                self._list()
                self._latest = latest

    def _list(self) -> None:
        self._known = committed_steps(self._folder, LISTED_STEPS)
        self._publish(self._known)

    def needs_room(self, *, was_full: bool) -> bool:
        return False

    def save(self, step: int, parts: Sequence[Part], reading: Reading, details: Callable[[], Details]) -> Checkpoint:
        payload = self._upload(step, parts, reading, new_id(), 0)
        return self._commit(step, payload, details())

    def write_part(self, attempt: Attempt, step: int, parts: Sequence[Part], reading: Reading, writer: int) -> None:
        attempt.publish("part", json.loads(encode(self._upload(step, parts, reading, attempt.id, writer))))

    def _upload(self, step: int, parts: Sequence[Part], reading: Reading, attempt: str, writer: int) -> Checkpoint:
        target = target_of(self._folder, step, _is_users)
        payload = upload_payload(
            target, parts, checkpoint_id=attempt, writer=writer, archive=self._archive, on_block=reading.advance
        )
        reading.finish()
        return payload

    def commit_parts(self, attempt: Attempt, step: int, work: Work, details: Details) -> Checkpoint:
        target = target_of(self._folder, step, _is_users)
        parts = {host: decode(attempt.read(host, "part"), home=target, root=target, metadata={}) for host in work}
        layout = merge(work, parts, {(host, path): path for host, part in parts.items() for path in part.files})
        files = {path: facts for part in parts.values() for path, facts in part.files.items()}
        return self._commit(step, Checkpoint(target, "holdfast", layout.states, id=attempt.id, files=files), details)

    def _commit(self, step: int, payload: Checkpoint, details: Details) -> Checkpoint:
        checkpoint = commit(payload, details, archive=self._archive, opaque=self._companions())
        self._known = {**self._known, step: payload.root}
        self._publish([step])
        return checkpoint

    def remove_attempt(self, name: str) -> None:
        ObjectBoard(self._folder / name).remove()

    def remove_interrupted(self, attempts: Iterable[str] = ()) -> None:
        """Do nothing: without locks, only a later commit proves that an attempt is over."""

    def remove_abandoned(self, step: int) -> None:
        """Objects and unfinished uploads of later steps stay, because their attempts may be under way."""

        def is_over(path: str) -> bool:
            match = NAME.match(path.partition("/")[0].removeprefix(".").partition(".tmp-")[0])
            return match is not None and int(match[1]) <= step and "/" in path

        with explained(self._folder, "removing abandoned uploads"):
            found: dict[str, set[str]] = {}
            for path in filter(is_over, self._folder.files()):
                name, _, rest = path.partition("/")
                found.setdefault(name, set()).add(rest)
            for name, paths in found.items():
                if LEFTOVER.fullmatch(name):
                    remove_objects(self._folder / name)
                elif NAME.match(name):
                    sweep(self._folder / name, paths)
            for path, upload in self._folder.uploads():
                if is_over(path):
                    (self._folder / path).abort_upload(upload)
