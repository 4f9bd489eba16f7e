"""Parses and formats HOST:PORT. An IPv6 host is written in brackets, as in [::1]:29400.

A host on its own has no brackets, because the socket API does not accept them.
"""

PORT_MAX = 65535


def split(text: str, default_port: int | None = None) -> tuple[str, int]:
    """Parse "[::1]:29400" into ("::1", 29400). The port is optional if there is a default. Raises ValueError."""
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
    """Remove the brackets of an IPv6 address."""
    return host[1:-1] if host.startswith("[") and host.endswith("]") else host
