"""Entry point of the parity service process.

    python -m holdfast.ckpt.parity --manager-socket NAME --control NAME --job ID --bind HOST:PORT
                                           --token-env VARIABLE [--news-fd N] [--nice N]

Once it is listening, the process reports {"address": "host:port"} to the agent. Exit codes:

- 0: SIGTERM arrived, or the snapshot manager exited.
- 2: invalid arguments.
- 3: another parity service owns the control socket.
- 75: the snapshot manager does not respond.
- 1: any other failure.
"""

import argparse
import logging
import signal
import socket
import sys
from collections.abc import Sequence

from holdfast.proto import exit_codes as exits
from holdfast.proto import linux
from holdfast.proto.errors import HoldfastError, PeerLost
from holdfast.proto.net.address import join, split

from ..ipc import daemon
from ..ipc.sockets import listen
from .options import BLOCK_BYTES, ParityOptions
from .service import ParityService

log = logging.getLogger("holdfast.protect")


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = daemon.parser("holdfast.ckpt.parity", nice=5)
    add = parser.add_argument
    add("--manager-socket", required=True, metavar="NAME", help="abstract socket of the snapshot manager")
    add("--control", required=True, metavar="NAME", help="abstract socket to listen on")
    add("--bind", required=True, metavar="HOST:PORT", help="address for other hosts; port 0 picks a free port")
    add("--trainer", type=int, default=1, metavar="N", help="number of the trainer within the script")
    return parser.parse_args(argv)


def _listen_peers(bind: str) -> socket.socket:
    try:
        return listen(*split(bind), backlog=256)[0]
    except ValueError:
        daemon.fail(2, f"--bind {bind} is not HOST:PORT")
    except OSError as error:
        daemon.fail(2, f"cannot listen on {bind}: {error}")


def main(argv: Sequence[str]) -> int:
    """Run the parity service until its job or its snapshot manager ends."""
    arguments = _arguments(argv)
    token = daemon.begin(arguments, "protect")
    linux.release_freed_memory(2 * BLOCK_BYTES)  # Each recovery copies the snapshots' tails in new threads.
    control, peers = daemon.own_socket(arguments.control, "protector"), _listen_peers(arguments.bind)
    options = ParityOptions(trainer=arguments.trainer)
    try:
        parity_service = ParityService(
            arguments.manager_socket, control, peers, job=arguments.job, token=token, options=options
        )
    except HoldfastError as error:
        daemon.fail(exits.AGAIN if isinstance(error, PeerLost) else error.exit_code, str(error))
    signal.signal(signal.SIGTERM, lambda number, frame: parity_service.stop("SIGTERM"))
    daemon.report(arguments, {"address": join(*peers.getsockname()[:2])})
    parity_service.run()
    log.info("ended: %s", parity_service.ended)
    return 0 if parity_service.orderly else 1


if __name__ == "__main__":
    daemon.leave(main(sys.argv[1:]))
