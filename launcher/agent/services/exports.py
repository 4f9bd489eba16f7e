"""The agent's part of --export-dir: checking the folder, and notifying the user of what the saver reports."""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from holdfast.ckpt.remote.location import Place
from holdfast.proto.errors import ConfigError, refusal_for
from holdfast.proto.inputs.values import parse_path
from holdfast.proto.log import job_log


def export_folder(given: str, checkpoints: Place | None) -> Path:
    """Create and return the folder of --export-dir. Raises ConfigError."""
    folder = parse_path(given, "--export-dir").absolute()
    if checkpoints is None:
        raise ConfigError("--export-dir needs --checkpoint-dir, because model folders are written from checkpoints")
    if not isinstance(checkpoints, Path):
        raise ConfigError("--export-dir needs a --checkpoint-dir that is not a URL; use `holdfast ckpt export` instead")
    inside = os.path.relpath(os.path.realpath(folder), os.path.realpath(checkpoints))
    if re.fullmatch(r"\.|latest|(step|trainer)-.*", inside):
        raise ConfigError(f"--export-dir {given} is where checkpoints go: use another, such as {checkpoints}/models")
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except FileExistsError:
        raise ConfigError(f"--export-dir {given} is a file: give a folder") from None
    except OSError as error:
        raise refusal_for(error, f"--export-dir {given} cannot be written: {error.strerror}") from None
    if not os.access(folder, os.W_OK):
        raise ConfigError(f"--export-dir {given} cannot be written: it is read-only")
    return folder


class ExportNews:
    """Prints the first event of each kind, and the folders that are written at the job's end."""

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def announce(self, news: Mapping[str, Any], *, is_closing: bool) -> None:
        """Notify the user of one of the saver's events, if that is needed."""
        event = news["event"]
        is_first = event not in self._seen
        self._seen.add(event)
        if "taken" in news and "taken" not in self._seen:
            self._seen.add("taken")
            job_log.warning(f"warning: {news['taken']} is not this experiment's, so that model goes to {news['path']}")
        if event == "export_written" and (is_first or is_closing):
            notes = "".join(f"; {note}" for note in news["notes"] if is_first)
            job_log.info(f"step {news['step']} exported: {news['path']}{notes}")
        elif event == "export_skipped" and is_first:
            job_log.warning(
                f"warning: step {news['step']} gets no model folder: {news['reason']}. To get every folder, raise "
                "--checkpoint-every; the event log lists further cases"
            )
        elif event == "export_failed" and is_first:
            job_log.warning(
                f"warning: could not export step {news['step']}: {news['reason']}. Checkpoints are not affected. Later "
                "ones and the next launch try again, and the event log lists further failures; to export this one, run "
                f"`holdfast ckpt export {news['checkpoint']} FOLDER`"
            )
