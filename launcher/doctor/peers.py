"""Exchanges results among the hosts, so that all of them reach the same verdicts and take the same next step."""

import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.errors import HoldfastError, PeerLost
from holdfast.proto.log import without_secrets
from holdfast.proto.net.address import join

from ..agent.rendezvous.admission import seal, unseal
from ..agent.rendezvous.store_deadlines import deadline
from .verdicts import Result

POLL_S: Final = 0.2
BEAT_S: Final = 1.0
SILENT_BEATS: Final = 60
LOST: Final = "doctor/lost"


class Peers:
    """This host's place among `count` hosts. Several meet in the `store` of a job that has one rank on each."""

    def __init__(self, store: Any = None, index: int = 0, count: int = 1, *, wait_s: float = 0.0) -> None:
        self.index = index
        self.count = count
        self.next = (index + 1) % count
        self._name = f"host {index} ({socket.gethostname()})"
        self._store = store
        self._wait_s = wait_s
        self._round = 0

    def gather(self, measure: Callable[[], Result | None]) -> list[Result]:
        """Call `measure` on every host, and return all results or errors. Raises PeerLost if a host sends none."""
        try:
            own = measure() or {}
        except (HoldfastError, OSError) as error:
            own = {"error": str(error) or type(error).__name__}
        if "error" in own:
            own = without_secrets(own)  # the store is not encrypted
        own = {"host": self._name, **own}
        if self._store is None:
            return [own]
        self._round += 1
        keys = [f"doctor/{self._round}/{index}" for index in range(self.count)]
        token = os.environ[env.TOKEN]
        with deadline(join(self._store.host, self._store.port), 2 * self._wait_s):
            self._store.set(keys[self.index], seal(token, keys[self.index], own))
            self._await(keys)
            opened = [unseal(token, key, text) for key, text in zip(keys, self._store.multi_get(keys), strict=True)]
        if not all(genuine for _, genuine in opened):
            raise PeerLost("a result came from a process that does not have the hosts' secret")
        return [result for result, _ in opened]

    @contextlib.contextmanager
    def together(self, on_lost: Callable[[str], None]) -> Iterator[None]:
        """Call `on_lost(reason)` in another thread if a host leaves or falls silent, because a job would wait for it.

        After the block, the first host keeps serving the store until the others have read everything.
        """
        done = threading.Event()
        thread = threading.Thread(target=self._watch, args=(done, on_lost), daemon=True)
        thread.start()
        try:
            yield
        except BaseException:
            done.set()
            with contextlib.suppress(RuntimeError):
                self._store.compare_set(LOST, "", f"{self._name} was stopped or failed")
            raise
        finally:
            done.set()
            thread.join()
        self._store.set(f"doctor/left/{self.index}", "")
        if self.index == 0:
            self._await([f"doctor/left/{index}" for index in range(self.count)])

    def _watch(self, done: threading.Event, on_lost: Callable[[str], None]) -> None:
        """Count this host's beats, and watch those of the next."""
        last = silent = 0
        reason = ""
        while not reason and not done.wait(BEAT_S):
            try:
                with deadline(join(self._store.host, self._store.port), SILENT_BEATS * BEAT_S):
                    self._store.add(f"doctor/beats/{self.index}", 1)
                    beats = self._store.add(f"doctor/beats/{self.next}", 0)
                    silent = silent + 1 if beats == last else 0
                    last = beats
                    if silent > SILENT_BEATS:
                        self._store.set(LOST, f"host {self.next} does not answer")
                    reason = self._store.get(LOST).decode() if self._store.check([LOST]) else ""
            except RuntimeError, HoldfastError:
                reason = "host 0 does not answer"
        if not done.is_set():
            on_lost(reason)

    def _await(self, keys: list[str]) -> None:
        until = time.monotonic() + self._wait_s
        while not self._store.check(keys):  # store.wait() would block signals
            if time.monotonic() > until:
                silent = ", ".join(str(index) for index, key in enumerate(keys) if not self._store.check([key]))
                raise PeerLost(f"host {silent} sent no result within {self._wait_s:g} s")
            time.sleep(POLL_S)
