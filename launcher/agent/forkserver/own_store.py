"""Lets a script choose the address of torch's store, although the agent has opened one for it."""

import functools
import os
from typing import Any, Final

from holdfast.runtime.base.compat.import_hooks import after_import

AGENT_STORE: Final = "TORCHELASTIC_USE_AGENT_STORE"


def allow_own_store() -> None:
    """If init_process_group() is given another port than the agent's, make rank 0 open a store there."""
    if os.environ.get(AGENT_STORE) == "True":
        patch = functools.partial(_patch, os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
        after_import({"torch.distributed.rendezvous": patch})


def _patch(agent_host: str, agent_port: int, rendezvous: Any) -> None:
    create = rendezvous._create_c10d_store

    @functools.wraps(create)
    def create_store(hostname: str, port: int, *given: Any, **named: Any) -> Any:
        if os.environ.get(AGENT_STORE) != "True":
            return create(hostname, port, *given, **named)
        if port == agent_port:  # The agent listens on only one of its host's addresses.
            return create(agent_host, port, *given, **named)
        os.environ[AGENT_STORE] = "False"
        try:
            return create(hostname, port, *given, **named)
        finally:
            os.environ[AGENT_STORE] = "True"

    rendezvous._create_c10d_store = create_store
