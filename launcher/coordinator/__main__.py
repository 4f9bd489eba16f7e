"""The coordinator process: one on every host, of which one is in charge.

    python -m holdfast.launcher.coordinator --bind 127.0.0.1:0 --job ID --options JSON --world-size N --events FILE
                                          --token-env VARIABLE [--hosts N] [--max-ranks N] [--standby]

The first host's leads from the start. If it is restarted in a job of one host, its event record is its log: it
reads the last generation and its members from it, ranks and agents connect again and say where they are, and
training never waits for any of it. In a job of several hosts a restarted coordinator stands by like the others,
until enough agents ask it to go on from the cluster state that they were told (protocol.py); before the first
generation has formed there are no voters, so it leads again. Not here: detection (agents do it), decisions (job.py),
bulk data. Ends when its standard input closes: the agent holds it.
"""

from __future__ import annotations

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

from holdfast.ckpt.ipc import daemon as process
from holdfast.proto.address import join, split
from holdfast.proto.channel import TOKEN_HEADER
from holdfast.proto.gen import control_pb2_grpc

from ..event_log import EventLog, has_formed, last_generation
from ..options import JobOptions
from .job import Job
from .protocol import CoordinatorProtocol
from .server import Control

SERVER: Final = (
    ("grpc.so_reuseport", 0),
    # Calls are taken one by one, and all hosts come at once. By default gRPC begins to cancel those that wait when they
    # are 1,000, or after 30 s.
    ("grpc.server.max_pending_requests", 20_000),
    ("grpc.server.max_pending_requests_hard_limit", 20_000),
    ("grpc.server_max_unrequested_time_in_server", 300),
)


class TokenCheck(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]
    """Refuses every call that does not carry the job's token."""

    def __init__(self, token: str) -> None:
        self._token = token.encode()

        async def refuse_stream(request_iterator: Any, context: Any) -> AsyncIterator[Any]:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "wrong job token")
            yield None

        async def refuse_unary(request: Any, context: Any) -> Any:
            await context.abort(grpc.StatusCode.UNAUTHENTICATED, "wrong job token")

        self._refuse_stream = grpc.stream_stream_rpc_method_handler(refuse_stream)
        self._refuse_unary = grpc.unary_unary_rpc_method_handler(refuse_unary)

    async def intercept_service(self, continuation: Any, handler_call_details: Any) -> Any:
        """Compare in constant time; a wrong token reaches no handler."""
        given = dict(handler_call_details.invocation_metadata or ()).get(TOKEN_HEADER, "")
        if hmac.compare_digest(str(given).encode(), self._token):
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
    """Listen, say where, and serve until the agent closes our standard input. Returns the exit code."""
    path, asked = Path(arguments.events), JobOptions.decoded(arguments.options)
    lines = path.read_text().splitlines() if path.exists() and not arguments.standby else []
    generation, members = last_generation(lines)
    log = EventLog(path)
    options: dict[str, Any] = {
        "lease_ns": int(asked.host_lease_s * 1e9),
        "redundancy": asked.redundancy,
        "spread": asked.lost_host == "spread",
        "wait_ns": int(asked.host_wait_s * 1e9),
        "min_ranks": asked.min_ranks,
        "max_ranks": arguments.max_ranks,
    }
    several = arguments.hosts > 1 or arguments.max_ranks > arguments.world_size  # it may have grown
    leads = not arguments.standby and not (several and has_formed(lines))
    job = Job(arguments.world_size, generation=generation, members=members, **options) if leads else None
    if job is not None:
        job.book.reserved = arguments.hosts
    server = grpc.aio.server(interceptors=[TokenCheck(token)], options=SERVER)
    protocol = CoordinatorProtocol(arguments.world_size, job, options)
    control = Control(arguments.job, protocol, log, token)
    control_pb2_grpc.add_ControlServicer_to_server(control, server)
    try:
        port = server.add_insecure_port(arguments.bind)
    except RuntimeError:
        port = 0
    if not port:
        print(f"holdfast: error: cannot listen on {arguments.bind}: the port is in use", file=sys.stderr)
        return 2
    await server.start()
    protocol.address = join(split(arguments.bind)[0], port)
    if not arguments.standby:
        event = "coordinator_restarted" if generation else "coordinator_started"
        log.write({"event": event, "job": arguments.job, "address": protocol.address, "pid": os.getpid()})
    process.tell(arguments, {"address": protocol.address})
    await _until_stdin_closes()
    control.end_sessions()
    await server.stop(grace=0.2)
    return 0


def main() -> int:
    """Entry point; see the module's docstring."""
    parser = process.parser("holdfast.launcher.coordinator")
    parser.add_argument("--bind", required=True, help="host:port to listen on; port 0 takes a free one")
    parser.add_argument("--options", required=True, help="of the job, as JSON (options.py)")
    parser.add_argument("--world-size", type=int, required=True)
    parser.add_argument("--events", required=True, help="event record, JSON lines; also the log to restart from")
    parser.add_argument("--standby", action="store_true", help="do not lead until agents ask for it")
    parser.add_argument("--hosts", type=int, default=1, help="hosts that the job starts with")
    parser.add_argument("--max-ranks", type=int, default=0, help="ranks that the job may grow to")
    arguments = parser.parse_args()
    # The reports of a thousand ranks live until the Form: by default they set off collections that free nothing.
    gc.freeze()
    gc.set_threshold(100_000)
    return asyncio.run(serve(arguments, process.begin(arguments, "coordinator")))


if __name__ == "__main__":
    sys.exit(main())
