"""Entry point of the coordinator process. Every host runs one, and one of them is the leader.

    python -m holdfast.launcher.coordinator --bind 127.0.0.1:0 --job ID --options JSON --world-size N --events FILE
                                          --token-env VARIABLE [--hosts N] [--max-ranks N] [--standby]

The first host's coordinator is the initial leader. If it is restarted in a single-host job, it reads the last
generation and its members from the event log, and ranks and agents reconnect and report their state. Training does not
wait for any of this.

In a multi-host job, a restarted coordinator is a follower until enough agents elect it (protocol.py). Before the first
generation is formed there are no voters, so it leads again.

The process exits when its standard input, which the agent holds open, is closed.
"""

import argparse
import asyncio
import contextlib
import gc
import hmac
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

import grpc
import grpc.aio

from holdfast.ckpt.ipc import daemon
from holdfast.proto.gen import control_pb2_grpc
from holdfast.proto.log import terminal
from holdfast.proto.net.address import join, split
from holdfast.proto.net.tls.channels import add_port, call_metadata

from ..event_log import EventLog, generation_lines, has_formed, last_generation
from ..options import JobOptions
from .job import Job
from .rpc.protocol import CoordinatorProtocol
from .rpc.server import Control

SERVER: Final = (
    ("grpc.so_reuseport", 0),
    ("grpc.http2.bdp_probe", 0),  # see proto/net/channel.py
    # Calls are accepted one by one, and all hosts connect at once. By default, gRPC starts to cancel pending calls when
    # there are 1,000 of them, or after 30 s.
    ("grpc.server.max_pending_requests", 20_000),
    ("grpc.server.max_pending_requests_hard_limit", 20_000),
    ("grpc.server_max_unrequested_time_in_server", 300),
    # Agents send a keepalive ping every 10 s. By default a server that has sent no data allows one in 5 minutes.
    ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
    ("grpc.keepalive_permit_without_calls", 1),
)


class TokenCheck(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]
    """Refuses every call that does not carry the job's metadata. A site's certificate alone admits no one."""

    def __init__(self, token: str) -> None:
        [(self._header, self._expected)] = call_metadata(token)

        async def refuse_stream(request_iterator: Any, context: Any) -> AsyncIterator[Any]:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "wrong job token")
            yield None

        async def refuse_unary(request: Any, context: Any) -> Any:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "wrong job token")

        self._refuse_stream = grpc.stream_stream_rpc_method_handler(refuse_stream)
        self._refuse_unary = grpc.unary_unary_rpc_method_handler(refuse_unary)

    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        """Compare in constant time; a wrong token reaches no handler."""
        given = dict(handler_call_details.invocation_metadata or ()).get(self._header, "")
        if hmac.compare_digest(str(given).encode(), self._expected.encode()):
            return await continuation(handler_call_details)
        streams = handler_call_details.method.endswith("Session")
        return self._refuse_stream if streams else self._refuse_unary


async def _until_stdin_closes() -> None:
    loop = asyncio.get_running_loop()
    closed = asyncio.Event()

    def readable() -> None:
        with contextlib.suppress(BlockingIOError):
            if not os.read(0, 4096):
                closed.set()

    os.set_blocking(0, False)
    loop.add_reader(0, readable)
    await closed.wait()


async def serve(arguments: argparse.Namespace, token: str) -> int:
    """Listen, report the address to the agent, and serve until standard input closes. Returns the exit code."""
    path, asked = Path(arguments.events), JobOptions.decoded(arguments.options)
    lines = [] if arguments.standby else generation_lines(path, arguments.local)
    generation, members = last_generation(lines)
    log = EventLog(path, arguments.local)
    options: dict[str, Any] = {
        "lease_ns": int(asked.host_lease_s * 1e9),
        "redundancy": asked.redundancy,
        "spread": asked.lost_host == "spread",
        "wait_ns": int(asked.replacement_wait_s * 1e9),
        "min_ranks": asked.min_ranks,
        "max_ranks": arguments.max_ranks,
        "searches": asked.heuristics == "on",
    }
    several = arguments.hosts > 1 or arguments.max_ranks > arguments.world_size  # it may have grown
    leads = not arguments.standby and not (several and has_formed(lines))
    job = Job(arguments.world_size, generation=generation, members=members, **options) if leads else None
    if job is not None:
        job.book.reserved = arguments.hosts
        job.quorum.tie_epoch = 1 if asked.tie_folder else 0
    server = grpc.aio.server(interceptors=[TokenCheck(token)], options=SERVER)
    protocol = CoordinatorProtocol(arguments.world_size, job, options)
    control = Control(arguments.job, protocol, log, token, asked.tie_folder)
    control_pb2_grpc.add_ControlServicer_to_server(control, server)
    try:
        port = add_port(server, arguments.bind, token)
    except RuntimeError:
        port = 0
    if not port:
        terminal.error(f"error: cannot listen on {arguments.bind}: the port is in use")
        return 2
    await server.start()
    protocol.address = join(split(arguments.bind)[0], port)
    if not arguments.standby:
        event = "coordinator_restarted" if generation else "coordinator_started"
        log.write({"event": event, "job": arguments.job, "address": protocol.address, "pid": os.getpid()})
    daemon.report(arguments, {"address": protocol.address})
    await _until_stdin_closes()
    control.end_sessions()
    await server.stop(grace=0.2)
    return 0


def main() -> int:
    """Parse the arguments and run the coordinator."""
    parser = daemon.parser("holdfast.launcher.coordinator")
    parser.add_argument("--bind", required=True, help="host:port to listen on; port 0 picks a free port")
    parser.add_argument("--options", required=True, help="the job's options, as JSON")
    parser.add_argument("--world-size", type=int, required=True)
    parser.add_argument("--events", required=True, help="event log (JSON lines), also read after a restart")
    parser.add_argument("--local", type=Path, help="folder on this host for copies of events")
    parser.add_argument("--standby", action="store_true", help="start as a follower, and lead only if elected")
    parser.add_argument("--hosts", type=int, default=1, help="number of hosts that the job starts with")
    parser.add_argument("--max-ranks", type=int, default=0, help="number of ranks that the job may grow to")
    arguments = parser.parse_args()
    # The reports of a thousand ranks stay alive until the Form. With the default threshold, they trigger garbage
    # collections that free nothing.
    gc.freeze()
    gc.set_threshold(100_000)
    return asyncio.run(serve(arguments, daemon.begin(arguments, "coordinator")))


if __name__ == "__main__":
    sys.exit(main())
