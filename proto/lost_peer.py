"""Recognizes the errors that another rank's loss causes in torch.distributed.

A connection breaks at once, but the news of the loss may have to wait for a host's lease, an election, or the failed
rank's own cleanup. A rank that reported its error in the meantime would be blamed for the failure.
"""

import re
from collections.abc import Mapping
from typing import Final

from .errors import with_causes
from .rank_options import options_in

NEWS_LEASES: Final = 3
"""Within this many host leases, a loss is announced or the agent has killed its ranks for lack of a leader."""
_CONNECTION: Final = re.compile(
    r"gloo/transport/|Gloo connectFullMesh failed|Connection (closed|reset) by peer|Connection was likely closed"
    r"|Broken pipe|ncclRemoteError|ncclSystemError|NCCL communicator was aborted"
)


def is_broken_connection(error: BaseException | None) -> bool:
    """Whether a connection to another rank has failed."""
    return any(isinstance(one, RuntimeError) and _CONNECTION.search(str(one)) for one in with_causes(error))


def news_patience_s(error: BaseException | None, environment: Mapping[str, str]) -> float:
    """How long to wait for the news of a loss before reporting `error`. It is 0 unless a connection has failed."""
    return NEWS_LEASES * options_in(environment).host_lease_s if is_broken_connection(error) else 0.0
