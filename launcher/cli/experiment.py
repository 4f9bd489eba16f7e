"""The options that `--experiment DIR` stands for. No I/O.

Invariant: a part yields to the user's option for it, and to any option that it would conflict with. The ranks
learn the names of the parts, so that the script's own arguments beat them too.
"""

import argparse
from collections.abc import Mapping
from pathlib import Path

from holdfast.ckpt.remote.location import locate
from holdfast.proto.errors import ConfigError
from holdfast.proto.recovery.interval import AUTO

from ..agent.services.checkpoint_options import LATEST, NONE
from ..records.files import LOGS


def implied_options(arguments: argparse.Namespace) -> dict[str, object]:
    """The values that --experiment gives to other options, by their names in `arguments`. Raises ConfigError."""
    folder = arguments.experiment
    if "--experiment" in arguments.given and folder in ("", NONE):
        raise ConfigError(f"--experiment needs a folder, got {folder!r}")
    if not folder:
        return {}
    parts: dict[str, object] = {}
    has_snapshots = arguments.snapshots == "on"
    if not (arguments.no_protect or arguments.no_python or arguments.run_path):
        parts["protect"] = True
    if has_snapshots and arguments.recovery in ("exact", "auto"):
        parts["snapshot_every"] = AUTO
    checkpoints = arguments.checkpoint_dir if "--checkpoint-dir" in arguments.given else folder
    if has_snapshots and checkpoints not in ("", NONE):
        parts |= {"checkpoint_dir": folder, "checkpoint_every": AUTO, "resume": LATEST}
        parts["checkpoint_compression"] = "none"
    if not arguments.log_dir and isinstance(place := locate(folder), Path):  # An object store cannot append to a log.
        parts["log_dir"] = str(place / LOGS)
    return {name: value for name, value in parts.items() if f"--{name.replace('_', '-')}" not in arguments.given}


def in_typed_options(message: str, implied: Mapping[str, object]) -> str:
    """Make an error name --experiment in place of its parts."""
    for name, part in (("checkpoint_dir", "--checkpoint-dir"), ("resume", f"--resume {LATEST}")):
        if name in implied:
            message = message.replace(part, "--experiment")
    return message
