"""Exchanges results among the hosts, so that all of them reach the same verdicts and take the same next step."""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Callable
from typing import Any, Final

from holdfast.proto import env
from holdfast.proto.errors import HoldfastError, PeerLost
from holdfast.proto.net.address import join

from ..agent.rendezvous.admission import seal, unseal
from ..agent.rendezvous.store_deadlines import deadline
from .verdicts import Result, redacted

POLL_S: Final = 0.2


class Peers:
    """This host's place among `count` hosts. Several meet in the `store` of a job that has one rank on each."""

    def __init__(self, store: Any = None, index: int = 0, count: int = 1, *, wait_s: float = 0.0) -> None:
        self.index = index
        self.count = count
        self.next = (index + 1) % count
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
            own = redacted(own, os.environ)  # the store is not encrypted
        own = {"host": f"host {self.index} ({socket.gethostname()})", **own}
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

    def leave(self) -> None:
        """Keep the store, which the first host serves, until the others have read everything."""
        self._store.set(f"doctor/left/{self.index}", "")
        if self.index == 0:
            self._await([f"doctor/left/{index}" for index in range(self.count)])

    def _await(self, keys: list[str]) -> None:
        until = time.monotonic() + self._wait_s
        while not self._store.check(keys):  # store.wait() would block signals
            if time.monotonic() > until:
                silent = ", ".join(str(index) for index, key in enumerate(keys) if not self._store.check([key]))
                raise PeerLost(f"host {silent} sent no result within {self._wait_s:g} s")
            time.sleep(POLL_S)
