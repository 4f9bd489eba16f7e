"""`holdfast save`: asks a running job for a checkpoint that is never pruned, and waits for it."""

import json
import time
from collections.abc import Sequence
from typing import Any, Final

from holdfast.ckpt.remote.location import Place, locate
from holdfast.ckpt.saver import mailbox
from holdfast.ckpt.saver.ownership import STALE_S, await_free
from holdfast.ckpt.saver.save_requests import KIND
from holdfast.ckpt.universal.manifest import RETAINED
from holdfast.proto.errors import ConfigError, HoldfastError
from holdfast.proto.inputs.terminal import printable
from holdfast.proto.inputs.values import argument_type, parse_duration

from ..job_requests import ask_in
from .values import OneLineParser

POLL_S: Final = 0.5
EXAMPLES: Final = f"""\
examples:
  holdfast save runs/llama
  holdfast save s3://bucket/llama --timeout 10m

The checkpoint is retained until you remove its file {RETAINED}. Training does not wait for it.
"""


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast save`; returns the exit code."""
    about = "Make a running job write a checkpoint of its next step, and wait for it. It works from any machine."
    parser = OneLineParser("holdfast save", about, EXAMPLES)
    parser.add_argument("folder", metavar="DIR", help="the job's experiment or checkpoint folder")
    parser.add_argument(
        "--timeout",
        type=argument_type(parse_duration),
        default=3600.0,
        metavar="TIME",
        help="exit with 1 if the checkpoint is not complete after this time (default 1h)",
    )
    parser.add_argument("--json", action="store_true", help="print the checkpoint's step and path as JSON")
    arguments = parser.parse_args(list(argv))
    folder = locate(arguments.folder, "DIR").absolute()
    try:
        reply = _saved(_checkpoint_folder(folder), arguments.timeout)
    except OSError as error:
        raise ConfigError(f"cannot reach a job through {folder}: {error.strerror or error}") from None
    if "error" in reply:
        raise HoldfastError(f"the job could not save: {reply['error']}")
    print(json.dumps(reply) if arguments.json else printable(f"step {reply['step']} saved: {reply['path']}"))
    return 0


def _checkpoint_folder(given: Place) -> Place:
    if not given.is_dir():
        raise ConfigError(f"no such folder: {given}")
    if _is_in_use(given):
        return given
    reply = ask_in(given, {})
    if not reply["checkpoint_dir"]:
        raise ConfigError(f"{reply['job']} writes no checkpoints: it has neither --experiment nor --checkpoint-dir")
    return locate(reply["checkpoint_dir"])


def _is_in_use(folder: Place) -> bool:
    try:
        await_free(folder, "", "", announces=False)
    except ConfigError:
        return True
    return False


def _saved(folder: Place, timeout_s: float) -> dict[str, Any]:
    deadline = time.monotonic() + timeout_s
    free_since_s = time.monotonic()
    with mailbox.posted(folder, KIND, {}) as request:
        while time.monotonic() < deadline:
            is_in_use = _is_in_use(folder)
            if (reply := mailbox.answer_of(request)) is not None:
                return reply
            if is_in_use:
                free_since_s = time.monotonic()
            elif time.monotonic() - free_since_s > STALE_S:  # The agent replaces a saver that has died.
                return {"error": "it has ended first"}
            time.sleep(POLL_S)
    return {"error": f"it has written no checkpoint in {timeout_s:g} s (--timeout)"}
