"""The results of scripts/steered.py."""

import functools
import tempfile
from pathlib import Path

from support import jobs
from support.protect_jobs import SCRIPTS

SCRIPT = SCRIPTS / "steered.py"


def digests(folder: Path, ranks: int) -> list[str]:
    return [(folder / f"digest-{rank}").read_text() for rank in range(ranks)]


@functools.cache
def unbroken(api: str, ranks: int, *flags: str) -> list[str]:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "hurry").touch()
        ended = jobs.job(Path(folder), ranks, SCRIPT, api, folder, *flags)
        assert ended.code == 0, ended.err
        return digests(Path(folder), ranks)
