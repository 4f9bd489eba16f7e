"""The protector process: arguments, and the end.

    python -m holdfast.ckpt.parity --smp NAME --control NAME --job ID --bind HOST:PORT
                                           --token-env VARIABLE [--news-fd N] [--nice N]

Exit 0: goodbye of the agent, SIGTERM, or the snapshot manager's end; 2: bad arguments; 3: another protector
has the control socket; 75: no snapshot manager answers; 1: anything else. Tells the agent when it listens, and where:
{"address": "host:port"}. Decides nothing: service.py does.
"""

from __future__ import annotations

import argparse
import logging
import signal
import socket
import sys
from collections.abc import Sequence

from holdfast.proto import exit_codes as exits
from holdfast.proto.address import join, split
from holdfast.proto.errors import HoldfastError, PeerLost

from ..ipc import daemon as process
from ..ipc.sockets import listen
from .options import ProtectorOptions
from .service import Protector

log = logging.getLogger("holdfast.protect")


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = process.parser("holdfast.ckpt.parity", nice=5)
    add = parser.add_argument
    add("--smp", required=True, metavar="NAME", help="abstract socket of the snapshot manager")
    add("--control", required=True, metavar="NAME", help="abstract socket to listen on")
    add("--bind", required=True, metavar="HOST:PORT", help="where other hosts reach us; port 0: any")
    add("--trainer", type=int, default=1, metavar="N", help="number of the one in the script")
    return parser.parse_args(argv)


def _listen_peers(bind: str) -> socket.socket:
    try:
        return listen(*split(bind), backlog=256)[0]
    except ValueError:
        process.fail(2, f"--bind {bind} is not HOST:PORT")
    except OSError as error:
        process.fail(2, f"cannot listen on {bind}: {error}")


def main(argv: Sequence[str]) -> int:
    """Run a protector until its job, or its snapshot manager, is over."""
    arguments = _arguments(argv)
    token = process.begin(arguments, "protect")
    control, peers = process.own_socket(arguments.control, "protector"), _listen_peers(arguments.bind)
    options = ProtectorOptions(trainer=arguments.trainer)
    try:
        protector = Protector(arguments.smp, control, peers, job=arguments.job, token=token, options=options)
    except HoldfastError as error:
        process.fail(exits.AGAIN if isinstance(error, PeerLost) else error.exit_code, str(error))
    signal.signal(signal.SIGTERM, lambda number, frame: protector.stop("SIGTERM"))
    process.tell(arguments, {"address": join(*peers.getsockname()[:2])})
    protector.run()
    log.info("ended: %s", protector.ended)
    return 0 if protector.orderly else 1


if __name__ == "__main__":
    process.leave(main(sys.argv[1:]))
