"""The saver process: arguments and the end.

    python -m holdfast.ckpt.saver --smp NAME --job ID --page FILE --dir FOLDER --every N --keep N --keep-best N
                                  --world-size N --start STEP --token-env VARIABLE [--news-fd N] [--nice N]
                                  [--trainer N]                      that the steps are of, in the script
                                  [--host NAME [--run ID]]           this one, in a job of several hosts

The agent holds its standard input: when that ends the job is over, or its agent was killed, and the newest state is
written. Exit 0: it is on disk; 1: it is not; 2: bad arguments. Tells the agent of each checkpoint that was written, or
failed; where ranks have started it instead, it tells the user. Decides nothing: service.py does.
"""

from __future__ import annotations

import argparse
import contextlib
import hmac
import logging
import os
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from holdfast.proto.errors import ConfigError, HoldfastError

from ..ipc import daemon as process
from ..memory.client import SmpClient
from .multihost import MultiHostSaver
from .service import Options, Saver
from .shared_page import SaverPage
from .step_selection import folder_of

log = logging.getLogger("holdfast.saver")


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = process.parser("holdfast.ckpt.saver", nice=10)
    add = parser.add_argument
    add("--smp", required=True, metavar="NAME", help="abstract socket of the snapshot manager")
    add("--page", required=True, metavar="FILE", help="page shared with the ranks")
    add("--dir", required=True, type=os.path.abspath, metavar="FOLDER")
    add("--every", required=True, type=int, metavar="N", help="steps")
    add("--keep", required=True, type=int, metavar="N")
    add("--keep-best", type=int, default=0, metavar="N")
    add("--world-size", required=True, type=int, metavar="N")
    add("--trainer", type=int, default=1, metavar="N", help="number of the one in the script")
    add("--start", type=int, default=-1, metavar="STEP", help="step that the job started from")
    add("--host", default="", metavar="NAME", help="several hosts: what the others call this one")
    add("--run", default="", metavar="ID", help="what the hosts have in common, if not the job and its token")
    return parser.parse_args(argv)


def _await_end(stop: Callable[[], None]) -> None:
    while os.read(0, 4096):
        pass
    stop()


def main(argv: Sequence[str]) -> int:
    """Run a saver until its job is over."""
    arguments = _arguments(argv)
    token = process.begin(arguments, "saver")
    if arguments.news_fd < 0:
        logging.getLogger().setLevel(logging.WARNING)  # standard error is the user's
    options = Options(
        folder=folder_of(Path(arguments.dir), arguments.trainer),
        every=arguments.every,
        keep=arguments.keep,
        keep_best=arguments.keep_best,
        world_size=arguments.world_size,
        start=arguments.start,
        job=arguments.job,
        trainer=arguments.trainer,
    )

    def tell(news: dict[str, Any]) -> None:
        log.info("%s", news)
        process.tell(arguments, news)
        if arguments.news_fd < 0:
            what = f"saved: {news['path']}" if "path" in news else f"{news['event']}: {news['reason']}"
            with contextlib.suppress(OSError):  # the launcher may be gone, and its pipes with it
                os.write(2, f"holdfast: step {news['step']} {what}\n".encode())

    def connect() -> SmpClient:
        return SmpClient(arguments.smp, job=arguments.job, token=token, role="saver", trainer=arguments.trainer)

    try:
        page = SaverPage(Path(arguments.page))
        saver: Saver
        if arguments.host:
            run = hmac.new(token.encode(), f"savers of {options.job}".encode(), "sha256").hexdigest()[:16]
            saver = MultiHostSaver(connect, page, options, tell, run=arguments.run or run, host=arguments.host)
        else:
            saver = Saver(connect, page, options, tell)
    except HoldfastError as error:
        process.fail(2 if isinstance(error, ConfigError) else 1, str(error))
    threading.Thread(target=_await_end, args=(saver.stop,), name="saver-agent", daemon=True).start()
    return 0 if saver.run() else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
