"""Saves a script's tokenizer or processor for the model folders of `holdfast run --export-dir`.

One rank of each host saves it once in a launch, to the host's private folder. The saver adds the files to every
checkpoint (ckpt/saver/exporter.py).
"""

from __future__ import annotations

import copy
import os
from pathlib import Path
from typing import Any

from holdfast.ckpt.saver.step_selection import companions_in
from holdfast.proto import env
from holdfast.proto.log import terminal


def save_tokenizers(tokenizers: list[Any], trainer: int) -> None:
    """Save them for the script's trainer of this number. A failure only causes a warning."""
    if os.environ.get("LOCAL_RANK") != "0" or env.SETUP_RECORDS not in os.environ:
        return
    folder = companions_in(Path(os.environ[env.SETUP_RECORDS]), trainer)
    if folder.exists():
        return
    staging = folder.with_name(f"{folder.name}.{os.urandom(4).hex()}")
    try:
        staging.mkdir()
        for tokenizer in copy.deepcopy(tokenizers):  # Saving changes the settings of some classes.
            tokenizer.save_pretrained(str(staging))
        staging.rename(folder)
    except Exception as error:  # It runs the user's code, and training does not depend on it.
        terminal.warning(
            f"warning: could not save the tokenizer for --export-dir ({error!r}); "
            "copy its files into the model folders yourself"
        )
