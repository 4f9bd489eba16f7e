"""HOST:PORT as text: the one place that reads and writes it. An IPv6 host stands in brackets: [::1]:29400.

Inside the program a host has no brackets: sockets want none. Not here: sockets (holdfast.ckpt.ipc.sockets).
"""

from __future__ import annotations

PORT_MAX = 65535


def split(text: str, default_port: int | None = None) -> tuple[str, int]:
    """("::1", 29400) of "[::1]:29400". Raises ValueError; a port may be left out if there is a default."""
    host, colon, port = text.rpartition(":")
    if default_port is not None and (not colon or text.endswith("]")):
        host, port = text, str(default_port)
    bare = bare_host(host)
    if not bare or not (port.isascii() and port.isdigit()) or int(port) > PORT_MAX:
        raise ValueError(f"not HOST:PORT: {text!r}")
    return bare, int(port)


def join(host: str, port: int) -> str:
    """Inverse of split."""
    host = bare_host(host)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def bare_host(host: str) -> str:
    """Without the brackets of an IPv6 address."""
    return host[1:-1] if host.startswith("[") and host.endswith("]") else host
