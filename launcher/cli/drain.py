"""`holdfast drain`: a rank or a host leaves a running job, which goes on without it; or comes back."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.inputs.terminal import printable

from .. import job_registry as registry
from ..coordinator_client import ControlClient
from .values import OneLineParser

ANSWER_S: Final = 5.0
EXAMPLES: Final = """\
examples:
  holdfast drain 3               rank 3 hands over what it has, and its process ends
  holdfast drain node7           so do all ranks of that host, which may be shut down a few steps later
  holdfast drain node7 --undo    the host is used again

The job must have been started with --min-ranks N, or --nnodes MIN:MAX. No step is lost.
"""


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast drain`; returns the exit code."""
    about = "Have a rank or a host leave a running job, which goes on without it."
    parser = OneLineParser("holdfast drain", about, EXAMPLES)
    parser.add_argument("target", metavar="RANK|HOST", help="as `holdfast status` names them")
    parser.add_argument("--undo", action="store_true", help="have it come back")
    parser.add_argument("--job", help="which job; needed if several run")
    arguments = parser.parse_args(list(argv))
    job = registry.find(arguments.job)
    with ControlClient(job.coordinator, job.token) as client:
        try:
            refused, told = client.drain(arguments.target, ANSWER_S, undo=arguments.undo)
        except PeerLost as error:
            raise ConfigError(f"the coordinator of {job.job} does not answer: {error}") from None
    if refused:
        raise ConfigError(refused)
    print(printable(told))
    return 0
