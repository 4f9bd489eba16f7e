"""The layout of `holdfast run --help`: common options first, then the rest by topic, then torchrun's other options.

Only the presentation changes. The parser's options, aliases, defaults and abbreviations are not touched.
"""

import argparse
import copy
from typing import Final

from holdfast.proto import exit_codes as exits

from ..option_table import COMMON, GROUPS
from ..options import MANAGED_BUDGET

USAGE: Final = "holdfast run [OPTION ...] SCRIPT [ARGUMENT ...]"
DESCRIPTION: Final = """\
Run a distributed training script and keep it running when its processes fail.

If a rank dies or hangs, a script that calls holdfast.protect() restarts all
ranks at the last committed step. With holdfast.Trainer only that rank is
replaced. Other scripts run as under torchrun. Every torchrun option is
accepted, also with underscores (--nproc_per_node).
"""
EXAMPLES: Final = """\
examples:
  holdfast run --experiment runs/a --nproc-per-node 4 train.py --config llama.toml
  holdfast run --nproc-per-node 4 -m package.train
  holdfast run --nproc-per-node 4 --standbys 2 --log-dir logs --tee 3 train.py

  Protect the command that you use today (also deepspeed, torchrun, python):
  holdfast run --experiment runs/a accelerate launch --config_file zero2.yaml train.py

  Write a checkpoint every 500 steps, to a bucket:
  holdfast run --experiment runs/a --checkpoint-dir s3://bucket/a --checkpoint-every 500 train.py

  Test recovery by killing rank 2 in step 5:
  holdfast run --nproc-per-node 4 --faults rank=2,step=5,at=backward:3,kind=kill train.py

  Continue with as few as 6 ranks if lost ones cannot be replaced:
  holdfast run --nproc-per-node 8 --min-ranks 6 train.py

  Run this on each of 8 hosts, of which any 2 may fail at once:
  holdfast run --nnodes 8 --nproc-per-node 4 --rdzv-endpoint host0:29400 --redundancy rs:6+2 train.py

  Run this on 8 or more hosts; the extra hosts become spares (docs/guides/multi-host.md):
  holdfast run --nnodes 8 --rdzv-file /shared/a/rendezvous --metrics 9400 train.py
"""

TORCHRUN_GROUP: Final = "other torchrun options"

_TORCHRUN_HELP: Final = {
    "--nproc-per-node": ("N", "ranks on this host: a number, or auto, cpu, gpu or xpu (default 1)"),
    "--nnodes": ("N|MIN:MAX", "number of hosts, or a range for an elastic job (default 1)"),
    "--node-rank": ("N", "this host's number, from 0; only for torchrun's default rendezvous backend, static"),
    "--rdzv-endpoint": ("HOST:PORT", "address at which the hosts meet, usually a free port on the first host"),
    "--max-restarts": (
        "N",
        f"number of lost ranks to replace before the job fails (default {MANAGED_BUDGET}). For a script that uses "
        "neither protect() nor Trainer: number of restarts of all ranks, as in torchrun (default 0)",
    ),
}
"""Metavar and help text for the torchrun options that are shown among the common ones."""


class _RunHelpFormatter(argparse.RawDescriptionHelpFormatter):
    """Omits torchrun's underscore aliases, which would show most of its options twice."""

    def add_argument(self, action: argparse.Action) -> None:
        shown = copy.copy(action)
        shown.option_strings = [name for name in action.option_strings if "_" not in name] or action.option_strings
        super().add_argument(shown)


def arrange_help(parser: argparse.ArgumentParser) -> None:
    """Set the usage line, description, groups and examples of a parser that already has all its options."""
    parser.usage, parser.description, parser.epilog = USAGE, DESCRIPTION, f"{EXAMPLES}\n{exits.HELP}"
    parser.formatter_class = _RunHelpFormatter
    actions = parser._option_string_actions
    for name, (metavar, text) in _TORCHRUN_HELP.items():
        actions[name].metavar, actions[name].help = metavar, text
    groups = {title: [actions[one.flag] for one in options] for title, options in GROUPS.items()}
    groups[COMMON] = [*(actions[name] for name in _TORCHRUN_HELP), *groups[COMMON], actions["--help"]]
    grouped = {action.dest for members in groups.values() for action in members}
    groups[TORCHRUN_GROUP] = [one for one in parser._actions if one.option_strings and one.dest not in grouped]
    parser._action_groups.clear()  # argparse has no public way to move an option to another group
    for title, members in groups.items():
        parser.add_argument_group(title)._group_actions.extend(members)
