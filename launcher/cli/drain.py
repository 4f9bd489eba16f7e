"""`holdfast drain`: removes a rank or a host from a running job, or adds it back."""

from collections.abc import Sequence
from typing import Final

from holdfast.proto.inputs.terminal import printable

from ..job_requests import ask
from .values import OneLineParser

EXAMPLES: Final = """\
examples:
  holdfast drain 3               rank 3 hands over its state and exits
  holdfast drain node7           drain all ranks of node7; it can be shut down a few steps later
  holdfast drain node7 --undo    use the host again, including its excluded devices
  holdfast drain node7/3 --undo  use one excluded device again, named as in `holdfast status`

To drain, the job must have been started with --min-ranks N or --nnodes MIN:MAX. A Trainer loses no step.
"""


def main(argv: Sequence[str]) -> int:
    """Entry point of `holdfast drain`; returns the exit code."""
    about = "Remove a rank or a host from a running job. The job continues without it."
    parser = OneLineParser("holdfast drain", about, EXAMPLES)
    parser.add_argument("target", metavar="RANK|HOST", help="rank number or host name, as shown by `holdfast status`")
    parser.add_argument("--undo", action="store_true", help="use a drained rank or host, or an excluded device, again")
    parser.add_argument(
        "--job", help="job name or experiment; required if several jobs are running, or on another machine"
    )
    arguments = parser.parse_args(list(argv))
    print(printable(ask(arguments.job, {"target": arguments.target, "undo": arguments.undo})["message"]))
    return 0
