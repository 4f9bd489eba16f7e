"""Saves a script's tokenizer or processor, and its models' own code, for the model folders of its checkpoints.

One rank of each host saves them once in a launch, to the host's private folder. The saver adds the files to every
checkpoint (ckpt/saver/companions.py).
"""

import copy
import os
from collections.abc import Iterable
from importlib import import_module
from pathlib import Path
from typing import Any

from holdfast.ckpt.saver.step_selection import companions_in
from holdfast.proto import env
from holdfast.proto.log import terminal


def save_companions(tokenizers: list[Any], classes: Iterable[type], trainer: int) -> None:
    """Save them for the script's trainer of this number. A failure only causes a warning."""
    folder = companions_in(Path(os.environ[env.SETUP_RECORDS]), trainer)
    if folder.exists():
        return
    staging = folder.with_name(f"{folder.name}.{os.urandom(4).hex()}")
    try:
        staging.mkdir()
        for tokenizer in copy.deepcopy(tokenizers):  # Saving changes the settings of some classes.
            tokenizer.save_pretrained(str(staging))
        for kind in classes:
            import_module("transformers.dynamic_module_utils").custom_object_save(kind, staging)
        staging.rename(folder)
    except Exception as error:  # It runs the user's code, and training does not depend on it.
        terminal.warning(
            f"warning: could not save the tokenizer or the model's code ({error!r}); "
            "copy its files into the model folders yourself"
        )
