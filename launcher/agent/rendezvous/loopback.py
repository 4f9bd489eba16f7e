"""Keeps the stores of a one-host job on the loopback interface.

torch's TCPStore listens on all addresses, whatever host name it is given, unless it gets a bound socket.
"""

import argparse
import ipaddress
import socket
from datetime import timedelta
from typing import Any, Final

from holdfast.ckpt.ipc.sockets import listen
from holdfast.proto.net.address import join, split

LOOPBACK: Final = "127.0.0.1"
UNSHARED_STORE: Final = "TORCH_DISABLE_SHARE_RDZV_TCP_STORE"
"""If this is "1", rank 0 opens the store of `init_process_group` itself. Otherwise it connects to the agent's."""


def is_local_job(arguments: argparse.Namespace, most_hosts: int) -> bool:
    """Whether the command starts a one-host job and names no address other than loopback for its rendezvous."""
    if arguments.spare or arguments.join or (most_hosts > 1 and not arguments.standalone):
        return False
    static = arguments.rdzv_backend == "static" and arguments.master_port is not None
    if arguments.standalone or not (arguments.rdzv_endpoint or static):
        return True
    try:
        host = split(arguments.rdzv_endpoint or join(arguments.master_addr, 0), 0)[0]
        return host == "localhost" or ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False


def bound_store(
    host: str,
    port: int,
    world_size: int | None = None,
    is_master: bool = False,
    timeout: timedelta = timedelta(seconds=300),
    **options: Any,
) -> Any:
    """TCPStore(), with a server that listens only on `host`. Raises DistNetworkError if it cannot, as torch does."""
    from torch.distributed import DistNetworkError, TCPStore

    host = LOOPBACK if host == "localhost" else host
    if is_master:
        try:
            listener, address = listen(host, port, backlog=socket.SOMAXCONN)
        except OSError as error:
            raise DistNetworkError(f"The store has failed to listen on {join(host, port)}: {error.strerror}") from None
        port, options["master_listen_fd"] = split(address)[1], listener.detach()  # the store closes it
    return TCPStore(host, port, world_size, is_master, timeout, **options)
