"""What a rank's process does around the script's setup, which is the code before protect().

    before_script() ──▶ the setup, with the other ranks ──▶ end_setup() writes the record of its collectives
    before_script() ──▶ the setup, alone from that record ──▶ end_setup()

The launcher calls before_script() only in jobs with --protect, --warm-standbys or --keep-ranks. It imports this module
by name, in forks and in fresh processes alike.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from holdfast.proto import env

from .protect.automatic import AutomaticProtection
from .protect.groups.registry import ProcessGroups
from .protect.groups.setup_record import NotRecorded, SetupRecord


def before_script() -> None:
    """Prepare this process for the job's options. Raises NotRecorded if it must run alone and has no record."""
    if os.environ.get(env.PROTECT):
        AutomaticProtection().install()
    if os.environ.get(env.WARM_STANDBYS) or os.environ.get(env.KEEP_RANKS):
        ProcessGroups.install(_read_record() if os.environ.get(env.SETUP_ALONE) else None)


def end_setup() -> None:
    """The script has reached protect(). Only the first call has an effect. Raises NotRecorded."""
    groups = ProcessGroups.installed
    if groups is None or not groups.in_setup:
        return
    record = groups.end_setup()
    if not groups.alone:
        _write_record(record)


def _record_path() -> Path:
    name = f"setup-{os.environ['RANK']}-of-{os.environ['WORLD_SIZE']}"
    return Path(os.environ[env.SETUP_RECORDS], name)


def _write_record(record: SetupRecord) -> None:
    """Replace this rank's record. If that fails there is none, and later processes run their setup together."""
    path = _record_path()
    partial = path.with_suffix(".partial")
    with contextlib.suppress(OSError):
        path.unlink(missing_ok=True)
        partial.write_bytes(record.encode())
        partial.replace(path)


def _read_record() -> SetupRecord:
    try:
        record = SetupRecord.decode(_record_path().read_bytes())
    except OSError as error:
        raise NotRecorded(f"this host has no record of the rank's setup: {error.strerror}") from None
    if record.unusable:
        raise NotRecorded(f"the setup cannot run alone, because {record.unusable}")
    return record
