"""--metrics [HOST:]PORT: the liveness and Prometheus metrics of one agent, over HTTP.

    /healthz   200 with "ok", or "stalled" and any wait; 503 when the agent has stopped monitoring its ranks
    /metrics   text format 0.0.4 (prometheus.io/docs/instrumenting/exposition_formats)

A job that is stalled, recovering or waiting for hosts counts as alive, because restarting its pod would destroy
snapshots that it needs. Only the leader's host reports the job's figures, so they appear once and a scrape of all hosts
queries the coordinator once.
"""

import contextlib
import json
import math
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.terminal import printable
from holdfast.proto.net.address import split
from holdfast.proto.scalars import GRAD_NORM, LEARNING_RATE

Status = Mapping[str, Any]
"""The coordinator's answer to a status request (coordinator_client.py)."""


def _checkpoint_age_s(status: Status) -> float:
    age_s = (status.get("checkpoint") or {}).get("age_seconds")
    return math.nan if age_s is None else float(age_s)


METRICS: Final[Mapping[str, tuple[str, Callable[[Status], float]]]] = {
    "training": (
        "1 while the job trains, 0 while it starts, recovers or is stalled",
        lambda s: s["state"] == "running" and not s.get("stall"),
    ),
    "stall_seconds": (
        "How long a stalled or waiting job has made no progress, 0 otherwise",
        lambda s: (s.get("stall") or {}).get("seconds", 0),
    ),
    "step": ("Last committed step, -1 before the first", lambda s: s["step"]),
    "loss": ("Loss of the last committed step", lambda s: s["loss"]),
    GRAD_NORM: ("Newest gradient norm, NaN if there is none", lambda s: s["scalars"].get(GRAD_NORM, math.nan)),
    LEARNING_RATE: (
        "Newest learning rate, NaN if there is none",
        lambda s: s["scalars"].get(LEARNING_RATE, math.nan),
    ),
    "checkpoint_step": (
        "Step of the newest checkpoint, -1 before the first",
        lambda s: (s.get("checkpoint") or {}).get("step", -1),
    ),
    "checkpoint_age_seconds": ("Time since the newest checkpoint was written, NaN before the first", _checkpoint_age_s),
    "generation": ("Number of the current membership", lambda s: s["generation"]),
    "recoveries_total": ("Recoveries under this coordinator", lambda s: s["recoveries"]),
    "exact": (
        "0 once the run is known to differ from an uninterrupted run",
        lambda s: not (s["exactness"] or {}).get("inexact_since"),
    ),
    "ranks": ("Ranks that have a process", lambda s: sum(row["alive"] for row in s["ranks"])),
    "ranks_waiting": ("Ranks that no host has room for", lambda s: len(s["waiting"])),
    "hosts": ("Connected hosts", lambda s: sum(row["connected"] for row in s["hosts"])),
    "spare_hosts": (
        "Connected hosts without ranks",
        lambda s: sum(row["connected"] and not row["ranks"] for row in s["hosts"]),
    ),
    "host_losses_tolerated": (
        "Host losses that parity can currently recover from",
        lambda s: (s["redundancy"] or {}).get("losses_tolerated", 0),
    ),
    "unprotected_seconds": (
        "How long protection has been missing, 0 otherwise",
        lambda s: (s.get("lapse") or {}).get("seconds", 0),
    ),
}


def exposition(status: Status | None, waited_s: float = 0.0) -> str:
    """The text of /metrics. `status` is None unless this host leads, and `waited_s` is the host's own wait."""
    rows: list[tuple[str, str, float]] = [("leader", "1 on the host whose coordinator leads", status is not None)]
    values = {} if status is None else {name: value(status) for name, (_, value) in METRICS.items()}
    if waited_s:
        values["stall_seconds"] = max(waited_s, values.get("stall_seconds", 0))
    rows += [(name, METRICS[name][0], value) for name, value in values.items()]
    text = "".join(
        f"# HELP holdfast_{name} {about}\n"
        f"# TYPE holdfast_{name} {'counter' if name.endswith('_total') else 'gauge'}\n"
        f"holdfast_{name} {float(value)}\n"
        for name, about, value in rows
    )
    if status is not None:
        found = (status.get("lapse") or {}).get("cause")
        name = "holdfast_protection_missing"
        text += f"# HELP {name} 1 while protection is missing for this cause\n# TYPE {name} gauge\n"
        for cause in ("snapshots", "parity", "hosts"):
            text += f'{name}{{cause="{cause}"}} {float(cause == found)}\n'
        name = "holdfast_validation_loss"
        text += f"# HELP {name} Newest validation loss of this name\n# TYPE {name} gauge\n"
        for label, value in status["scalars"].items():
            if label not in METRICS:
                text += f"{name}{{name={json.dumps(printable(label), ensure_ascii=False)}}} {value}\n"
    return text


@contextlib.contextmanager
def serving(
    bind: str,
    alive: Callable[[], bool],
    status: Callable[[], Status | None],
    why_stalled: Callable[[], str | None] = lambda: None,
    waited_s: Callable[[], float] = float,
) -> Iterator[int]:
    """Serve on `bind`, which is PORT (all addresses) or HOST:PORT, and yield the port. Raises ConfigError."""

    class Handler(BaseHTTPRequestHandler):
        timeout = 10.0

        def do_GET(self) -> None:
            match self.path.partition("?")[0]:
                case "/metrics":
                    code = HTTPStatus.OK
                    text = exposition(status(), waited_s())
                case "/healthz" if alive():
                    code = HTTPStatus.OK
                    text = "ok\n" if (why := why_stalled()) is None else f"stalled\n{why}".strip() + "\n"
                case "/healthz":
                    code, text = HTTPStatus.SERVICE_UNAVAILABLE, "stuck\n"
                case _:
                    code, text = HTTPStatus.NOT_FOUND, "see /metrics and /healthz\n"
            self.send_response(code)
            self.send_header("Content-Type", "text/plain; version=0.0.4; charset=utf-8")
            self.end_headers()
            self.wfile.write(text.encode())

        def handle(self) -> None:
            with contextlib.suppress(ConnectionError):  # the client has disconnected
                super().handle()

        def log_message(self, format: str, *args: Any) -> None:
            """Log nothing, because probes would fill the job's log."""

    with _server(bind, Handler) as server:
        threading.Thread(target=server.serve_forever, name="holdfast-metrics", daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def _server(bind: str, handler: type[BaseHTTPRequestHandler]) -> socketserver.TCPServer:
    """Create the server. HTTPServer is avoided because it waits for a reverse lookup of its address."""
    anywhere = "[::]" if socket.has_dualstack_ipv6() else "0.0.0.0"
    try:
        host, port = split(bind if ":" in bind else f"{anywhere}:{bind}")
    except ValueError:
        raise ConfigError(f"--metrics must be PORT or HOST:PORT, got {bind!r}") from None

    class Server(socketserver.ThreadingTCPServer):
        address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        allow_reuse_address = daemon_threads = True

    try:
        return Server((host, port), handler)
    except OSError as error:
        raise ConfigError(f"--metrics: cannot listen on {bind}: {error.strerror}; give another port") from None
