"""The commit in object storage, with a writer that dies or is suspended before each of its requests in turn."""

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator

import pytest

from holdfast.ckpt.remote import location
from holdfast.ckpt.remote.location import Location
from holdfast.ckpt.remote.store import ListedObject
from holdfast.ckpt.saver.step_selection import committed_steps, name_of
from holdfast.ckpt.saver.store import store_at
from holdfast.ckpt.universal.errors import UsageError
from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.ckpt.universal.read import Reader
from holdfast.ckpt.universal.retention import prune
from holdfast.ckpt.universal.write import upload
from holdfast.ckpt.universal.write.object_commit import commit, new_id
from holdfast.ckpt.universal.write.save import Part
from holdfast.ckpt.universal.write.writer import Details

RUN = Location("s3", "bucket", "run")


class Died(BaseException):
    pass


class MemoryStore:
    """Calls `interruption` once, before request number `at`."""

    def __init__(self, at: int, interruption: Callable[[], None]) -> None:
        self.objects: dict[str, bytes] = {}
        self.left, self._interruption = at, interruption
        self.reached = False

    def _request(self) -> None:
        self.left -= 1
        if self.left == -1:
            self.reached = True
            self._interruption()

    def get(self, bucket: str, key: str, span: tuple[int, int] | None) -> bytes:
        self._request()
        if key not in self.objects:
            raise FileNotFoundError(key)
        return self.objects[key][slice(*span or (None,))]

    def size(self, bucket: str, key: str) -> int:
        return len(self.get(bucket, key, None))

    def entries(self, bucket: str, prefix: str, *, recursive: bool) -> list[ListedObject]:
        self._request()
        found = [ListedObject(key, len(data)) for key, data in self.objects.items() if key.startswith(prefix)]
        return (
            found if recursive else [ListedObject(prefix + one.key.removeprefix(prefix).split("/")[0]) for one in found]
        )

    def put(self, bucket: str, key: str, data: bytes, *, exclusive: bool) -> None:
        self._request()
        if exclusive and key in self.objects:
            raise FileExistsError(key)
        self.objects[key] = data

    def delete(self, bucket: str, key: str) -> None:
        self._request()
        self.objects.pop(key, None)

    def uploads(self, bucket: str, prefix: str) -> list[tuple[str, str]]:
        return []


def save(step: int, writer: int) -> bool:
    """Save as a saver with keep=1 does. The tensor and the metadata both name the writer."""
    parts = [Part("w", state, "U8", (4,), 0, 4, bytes([writer] * 4)) for state in ("weight", "exp_avg")]
    payload = upload.upload_payload(RUN / name_of(step), parts, checkpoint_id=new_id())
    with contextlib.suppress(UsageError):
        commit(payload, Details(metadata={"trainer": writer, "data": writer}))
        prune(RUN, [path.name for path in committed_steps(RUN).values()][:-1])
        store_at(RUN).remove_abandoned(step)
        return True
    return False


def writers() -> dict[int, int]:
    """Map each committed step to its writer, and assert that all of the checkpoint comes from that one."""
    found = {}
    for step, path in committed_steps(RUN).items():
        checkpoint = open_checkpoint(path)
        with Reader(checkpoint) as reader:
            data = {byte for state in ("weight", "exp_avg") for byte in bytes(reader.read("w", state))}
        (found[step],) = data | set(checkpoint.metadata.values())
    return found


def stores(monkeypatch: pytest.MonkeyPatch, interruption: Callable[[], None]) -> Iterator[MemoryStore]:
    """Yield a store with step 5 for each point of interruption, until one is not reached."""
    monkeypatch.setattr(upload, "JOBS", 1)
    for at in itertools.count():
        store = MemoryStore(-1, interruption)
        monkeypatch.setattr(location, "_stores", {(os.getpid(), "s3"): store})
        assert save(5, 0)
        store.left = at
        yield store
        if not store.reached:
            assert at > 20
            return


def assert_tidy(store: MemoryStore) -> None:
    assert save(30, 3)
    files = [*open_checkpoint(RUN / name_of(30)).files, "MANIFEST.json", "COMMIT"]
    assert {key for key in store.objects if key.endswith(".safetensors") or ".staged" in key or name_of(30) in key} == {
        f"run/{name_of(30)}/{path}" for path in files
    }
    assert writers() == {30: 3}


def test_after_a_death_at_any_request_the_next_job_finds_a_complete_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    def die() -> None:
        raise Died

    outcomes = set()
    for store in stores(monkeypatch, die):
        with contextlib.suppress(Died):
            save(10, 1)
        store.left = -1
        before = max(writers())
        store_at(RUN).prepare()
        after = max(writers())
        outcomes.add((before, after))
        assert after == 10 or (save(10, 2) and writers() == {10: 2})
        assert_tidy(store)
    assert outcomes == {(5, 5), (5, 10), (10, 10)}


@pytest.mark.parametrize("steps", [(10,), (10, 20), (20,)])
def test_a_saver_that_wakes_up_late_never_mixes_with_its_successor(
    monkeypatch: pytest.MonkeyPatch, steps: tuple[int, ...]
) -> None:
    saved: dict[int, bool] = {}

    def successor() -> None:
        saved.update({step: save(step, 2) for step in steps})
        assert writers()

    for store in stores(monkeypatch, successor):
        saved.clear()
        first = save(10, 1)
        store.left = -1
        found = writers()
        if saved:
            assert max(found) == max(steps)
            assert found[max(steps)] == (2 if saved[max(steps)] else 1)
        if steps == (10,):
            assert first != saved.get(10, False), "exactly one of them reports the step as saved"
        assert_tidy(store)
