"""Carries out `holdfast status` and `holdfast drain`, on the job's machine or from one that sees only its folder.

    same machine    job_registry.py has the token ──▶ the coordinator
    any other       a request in the folder (ckpt/saver/mailbox.py) ──▶ the leading host's Desk ──▶ the coordinator

Invariant: the job's token is never written to its folder.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, Final

from holdfast.ckpt.remote.location import Location, Place, locate
from holdfast.ckpt.remote.retry import within
from holdfast.ckpt.saver import mailbox
from holdfast.ckpt.saver.shared_page import newest_checkpoint
from holdfast.ckpt.saver.step_selection import BRIEF_S
from holdfast.proto.errors import ConfigError, HoldfastError, PeerLost
from holdfast.proto.log import without_secrets

from . import job_registry as registry
from .coordinator_client import ControlClient, client_of

KIND: Final = "control"
ANSWER_S: Final = 5.0
LOOK_S: Final = 1.0
YOUNG_S: Final = 60.0
"""After this time, a job looks in every folder as seldom as in a bucket."""
BUCKET_LOOK_S: Final = 4.0
"""Providers charge for each listing."""
LOOKS: Final = 10
"""A job that has let this many looks pass without an answer is not running."""
POLL_S: Final = 0.25


def perform(client: ControlClient, request: Mapping[str, Any], saver_page: Path | str) -> dict[str, Any]:
    """Drain the request's `target`, or without one return the job's `state`. A failure is returned as `error`."""
    try:
        if "target" not in request:
            return {"state": client.status(ANSWER_S) | {"checkpoint": newest_checkpoint(saver_page)}}
        refused, message = client.drain(str(request["target"]), ANSWER_S, undo=bool(request.get("undo")))
    except PeerLost as error:
        return {"silent": str(error)}
    return {"error": refused} if refused else {"message": message}


def ask(job: str | None, request: Mapping[str, Any]) -> dict[str, Any]:
    """The reply of the job with that name or folder, with its `job` and `events`. Raises ConfigError."""
    try:
        entry = registry.find(job)
    except ConfigError:
        if not job or (isinstance(folder := locate(job), Path) and not folder.is_dir()):
            raise
        return ask_in(folder, request)
    with client_of(entry) as client:
        return _checked(perform(client, request, entry.saver_page) | {"job": entry.job, "events": entry.events})


def ask_in(folder: Place, request: Mapping[str, Any]) -> dict[str, Any]:
    """Like ask(), through a folder. The reply also has the job's `checkpoint_dir`."""
    patience_s = LOOKS * _look_s(folder)
    deadline = time.monotonic() + patience_s
    try:
        with mailbox.posted(folder, KIND, request) as posted:
            while (reply := mailbox.answer_of(posted)) is None and time.monotonic() < deadline:
                time.sleep(POLL_S)
    except OSError as error:
        raise ConfigError(f"cannot reach a job through {folder}: {error.strerror or error}") from None
    if reply is None:
        raise ConfigError(f"no job is running in {folder}: none of this user's has answered in {patience_s:g} s")
    return _checked(reply)


def _checked(reply: dict[str, Any]) -> dict[str, Any]:
    if "silent" in reply:
        raise ConfigError(f"the coordinator of {reply['job']} is not responding: {reply['silent']}")
    if "error" in reply:
        raise ConfigError(reply["error"])
    return reply


def _look_s(folder: Place) -> float:
    return BUCKET_LOOK_S if isinstance(folder, Location) else LOOK_S


class Desk:
    """Answers the requests in a job's folders from a thread of its own, because their storage may pause.

    Args:
        folders: Returns the folders to look in, which are none while another host leads.
        reply: Carries out a request.
    """

    def __init__(
        self, folders: Callable[[], Collection[Place]], reply: Callable[[Mapping[str, Any]], dict[str, Any]]
    ) -> None:
        self._folders = folders
        self._reply = reply
        self._looked_s: dict[Place, float] = {}
        self._closed = threading.Event()

    def start(self) -> None:
        """Answer until close()."""
        threading.Thread(target=self._serve, name="holdfast-desk", daemon=True).start()

    def close(self) -> None:
        """Stop answering."""
        self._closed.set()

    def _serve(self) -> None:
        young_until_s = time.monotonic() + YOUNG_S
        while not self._closed.is_set():
            self.look(time.monotonic())
            self._closed.wait(LOOK_S if time.monotonic() < young_until_s else BUCKET_LOOK_S)

    def look(self, now_s: float) -> None:
        """Answer what is waiting. A drain in the first listing is refused, because it may be for an earlier job."""
        for folder in self._folders():
            is_first = folder not in self._looked_s
            if not is_first and now_s - self._looked_s[folder] < _look_s(folder):
                continue
            with contextlib.suppress(OSError, HoldfastError), within(BRIEF_S):  # The command reports the silence.
                names = mailbox.requests_among(folder, [path.name for path in folder.iterdir()], KIND)
                for name in names:
                    request = mailbox.content_of(folder / name) or {}
                    if is_first and "target" in request:
                        mailbox.answer(folder / name, {"error": "the job or its leader has just started; ask again"})
                    else:
                        mailbox.answer(folder / name, without_secrets(self._reply(request)))
                self._looked_s[folder] = now_s
