"""The results of scripts/steered.py."""

import tempfile
from pathlib import Path

from support import jobs
from support.protect_jobs import SCRIPTS

SCRIPT = SCRIPTS / "steered.py"


def digests(folder: Path, ranks: int) -> list[str]:
    return [(folder / f"digest-{rank}").read_text() for rank in range(ranks)]


def reached(folder: Path) -> int:
    return max((int(path.name.rpartition("-")[2]) for path in folder.glob("reached-0-*")), default=0)


def end_soon(folder: Path) -> None:
    """Spare the job most of its remaining steps. If it passes the chosen one meanwhile, it runs them all."""
    (folder / "last").write_text(str(reached(folder) + 20))
    (folder / "last").rename(folder / "hurry")


def unbroken(api: str, ranks: int, *flags: str, last: int = 0) -> list[str]:
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "hurry").write_text(str(last or ""))
        ended = jobs.job(Path(folder), ranks, SCRIPT, api, folder, *flags, options=("--snapshot-every", "1000"))
        assert ended.code == 0, ended.err
        return digests(Path(folder), ranks)
