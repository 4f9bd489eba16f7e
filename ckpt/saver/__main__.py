"""Entry point of the checkpoint saver process.

    python -m holdfast.ckpt.saver --manager-socket NAME --job ID --page F --dir FOLDER --every N
                                  [--mtbf SECONDS]                   remember failures; --every auto needs it
                                  [--keep N] [--keep-best N] [--keep-every N|TIME]   otherwise as the folder remembers
                                  --world-size N --start STEP --token-env VARIABLE [--news-fd N] [--nice N]
                                  [--compression none|zstd] [--grace SECONDS] [--hash-seed N] [--origin JSON]
                                  [--trainer N]                      which of the script's trainers to save
                                  [--host NAME [--run ID]]           this host, in a multi-host job
                                  [--parity-socket NAME]             its parity service
                                  [--launch ID]                      claim the folder for this launch of the job
                                  [--export-dir FOLDER [--export-missing] [--export-every N|TIME] [--export-dtype D]]

The agent holds the saver's standard input open. End of file means that the job is over or the agent was killed, and the
saver then writes the newest state. A line starts that write earlier, while the ranks exit. The exit code is 0 if that
state is on disk, 1 if it is not, and 2 for bad arguments. Each written or failed checkpoint is reported to the agent,
or to the user if a rank started the saver. Unless that line is EXPORT_LAST, model folders are left to the next saver.
"""

import argparse
import contextlib
import hmac
import json
import logging
import os
import sys
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from holdfast.proto import env
from holdfast.proto.errors import ConfigError, HoldfastError
from holdfast.proto.inputs.typed import as_type
from holdfast.proto.lineage import Start
from holdfast.proto.recovery.interval import AUTO

from ..ipc import daemon
from ..ipc.launch import EXPORT_LAST, LEAVE
from ..memory.client import ManagerClient
from ..parity.reader import ParityReader
from .interval import EXPORT_EVERY, parse_checkpoint_every, parse_interval
from .multihost import MultiHostSaver
from .ownership import Claim
from .service import Options, Saver
from .shared_page import SaverPage
from .step_selection import COMPRESSIONS, companions_in, folder_of

log = logging.getLogger("holdfast.saver")


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = daemon.parser("holdfast.ckpt.saver", nice=10)
    add = parser.add_argument
    add("--manager-socket", required=True, metavar="NAME", help="abstract socket of the snapshot manager")
    add("--page", required=True, metavar="FILE", help="page shared with the ranks")
    add("--dir", required=True, metavar="FOLDER", help="a folder or a URL")
    add("--compression", choices=COMPRESSIONS, default="none")
    add("--every", required=True, type=parse_checkpoint_every, metavar="auto|N|TIME", help="between checkpoints")
    add("--mtbf", type=float, default=0.0, metavar="SECONDS", help="expected time between failures")
    add("--grace", type=float, default="inf", metavar="SECONDS", help="time for the checkpoint of a stopped job")
    add("--keep", type=int, metavar="N")
    add("--keep-best", type=int, metavar="N")
    add("--keep-every", metavar="N|TIME")
    add("--hash-seed", type=int, default=0, metavar="N", help="the ranks' PYTHONHASHSEED, for the experiment's record")
    add("--origin", type=json.loads, metavar="JSON", help="where the launch has begun, for the same record")
    add("--world-size", required=True, type=int, metavar="N")
    add("--trainer", type=int, default=1, metavar="N", help="number of the trainer in the script")
    add("--start", type=int, default=-1, metavar="STEP", help="step that the job started from")
    add("--host", default="", metavar="NAME", help="name of this host in a multi-host job")
    add("--run", default="", metavar="ID", help="ID shared by all hosts (default: derived from job and token)")
    add("--parity-socket", default="", metavar="NAME", help="abstract socket of the parity service")
    add("--launch", default="", metavar="ID", help="claim the folder for this launch of the job")
    add("--export-dir", type=Path, metavar="FOLDER", help="write a model folder there for each checkpoint")
    add("--export-every", type=parse_interval, default=0, metavar="N|TIME", help="but only this often")
    add("--export-dtype", default="", metavar="D")
    add("--export-missing", action="store_true", help="complete missing ones without waiting for a checkpoint")
    arguments = parser.parse_args(argv)
    if arguments.every == AUTO:
        arguments.export_every = arguments.export_every or EXPORT_EVERY
    return arguments


def _await_end(saver: Saver, is_early: threading.Event, exports_last: threading.Event) -> None:
    if line := os.read(0, 4096):
        is_early.set()
    if line.startswith(LEAVE):
        saver.remember()  # The next launch looks for the hash seed here, before it knows the script's folder.
        if saver.exporter is not None:
            saver.exporter.close()
        if saver.claim is not None:
            saver.claim.release()
        os._exit(0)
    if line == EXPORT_LAST:
        exports_last.set()
    saver.stop()
    if saver.exporter is not None and not exports_last.is_set():
        saver.exporter.close()  # The final checkpoint needs the storage's bandwidth.
    if saver.claim is not None:
        saver.claim.announce_end()


def _run(saver: Saver, arguments: argparse.Namespace) -> bool:
    """Returns whether the newest state is in the folder, which must still be this job's."""

    def report_loss(reason: str) -> None:
        daemon.report(arguments, {"event": "folder_lost", "reason": reason})

    claim = Claim(folder_of(arguments.dir, 1).absolute(), arguments.launch, arguments.job, report_loss)
    if arguments.launch:
        saver.claim = claim
        claim.hold()
    is_early = threading.Event()
    exports_last = threading.Event()
    if saver.exporter is not None and arguments.export_missing:
        saver.exporter.begin()
    threading.Thread(target=_await_end, args=(saver, is_early, exports_last), name="saver-agent", daemon=True).start()
    try:
        is_saved = saver.run() and not claim.lost
        if exports_last.is_set() and not claim.lost:
            daemon.report(arguments, {"event": "only_exports_left", "code": 0 if is_saved else 1})
            daemon.report(arguments, {"event": "exports_ended", "missing": saver.finish_exports()})
        return is_saved
    finally:
        if saver.exporter is not None:
            saver.exporter.close()
        if arguments.launch:
            claim.release()
        while is_early.is_set() and os.read(0, 4096):  # Until then, the agent would take an exit for a crash.
            pass


def main(argv: Sequence[str]) -> int:
    """Run a saver until its job is over."""
    arguments = _arguments(argv)
    token = daemon.begin(arguments, "saver")
    if arguments.news_fd < 0:
        logging.getLogger().setLevel(logging.WARNING)  # stderr is the user's terminal
    options = Options(
        folder=folder_of(arguments.dir, arguments.trainer).absolute(),
        every=arguments.every,
        grace_s=arguments.grace,
        keep=arguments.keep,
        keep_best=arguments.keep_best,
        world_size=arguments.world_size,
        start=arguments.start,
        job=arguments.job,
        trainer=arguments.trainer,
        archive=arguments.compression == "zstd",
        hash_seed=arguments.hash_seed,
        origin=as_type(arguments.origin, Start) if arguments.origin else None,
        keep_every=arguments.keep_every,
        exports=arguments.export_dir,
        export_every=arguments.export_every,
        companions=companions_in(Path(arguments.page).parent, arguments.trainer),
        mtbf_s=arguments.mtbf,
        launch=arguments.launch or os.environ.get(env.SEED, ""),
    )

    def report(news: dict[str, Any]) -> None:
        log.info("%s", news)
        daemon.report(arguments, news)
        if arguments.news_fd < 0:
            what = f"saved: {news['path']}" if "path" in news else f"{news['event']}: {news['reason']}"
            with contextlib.suppress(OSError):  # the launcher and its pipes may be gone
                os.write(2, f"holdfast: step {news['step']} {what}\n".encode())

    def connect() -> ManagerClient:
        return ManagerClient(
            arguments.manager_socket, job=arguments.job, token=token, role="saver", trainer=arguments.trainer
        )

    try:
        page = SaverPage(Path(arguments.page))
        saver: Saver
        if arguments.host:
            run = hmac.new(token.encode(), f"savers of {options.job}".encode(), "sha256").hexdigest()[:16]
            name = arguments.parity_socket
            parity = ParityReader(name, job=arguments.job, token=token) if name else None
            saver = MultiHostSaver(
                connect, page, options, report, run=arguments.run or run, host=arguments.host, parity=parity
            )
        else:
            saver = Saver(connect, page, options, report)
    except HoldfastError as error:
        daemon.fail(2 if isinstance(error, ConfigError) else 1, str(error))
    if arguments.export_dir:
        from .exporter import Exporter

        saver.exporter = Exporter(
            Path(arguments.dir),
            arguments.export_dir,
            arguments.trainer,
            report,
            every=arguments.export_every,
            dtype=arguments.export_dtype,
        )
    return 0 if _run(saver, arguments) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
