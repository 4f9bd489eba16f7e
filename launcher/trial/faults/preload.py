"""Builds preload.c, and switches its faults on and off for the processes of one host.

Only processes started with FaultPage.environment() see a fault. The machine's disk and clock are not affected.
"""

import mmap
import os
import subprocess
from pathlib import Path
from typing import Final

from holdfast.proto.errors import ConfigError

WORDS: Final = ("hits", "disk-full", "slow-disk", "clock-step", "storage-pause")
"""As in preload.c: number of affected calls, 0 or 1, delay per write in microseconds, offset in seconds, 0 or 1."""


def build_library(folder: Path) -> Path:
    """Compile the library into `folder`. Raises ConfigError if there is no C compiler, or it fails."""
    library, source = folder / "preload.so", Path(__file__).with_suffix(".c")
    command = ["cc", "-shared", "-fPIC", "-O1", "-o", str(library), str(source), "-ldl"]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    except OSError:
        raise ConfigError("faults of storage and clocks need a C compiler, but cc was not found") from None
    if done.returncode:
        reason = next((line for line in done.stderr.splitlines() if "error" in line), done.returncode)
        raise ConfigError(f"cannot compile {source.name} (needs glibc) for faults of storage and clocks: {reason}")
    return library


class FaultPage:
    """The shared 64-bit words that control the library in every process of one host."""

    def __init__(self, library: Path, host: int, storage: Path | None = None) -> None:
        """`storage` is the folder that a pause affects."""
        self._storage = {"HOLDFAST_CHAOS_STORAGE": str(storage.resolve())} if storage else {}
        self._library, self._path = library, library.with_name(f"page-{host}")
        self._path.write_bytes(bytes(8 * len(WORDS)))
        with self._path.open("r+b") as file:
            self._words = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")

    def environment(self) -> dict[str, str]:
        """Return the environment variables for the host's processes."""
        libraries = f"{self._library} {os.environ.get('LD_PRELOAD', '')}".strip()
        return {"LD_PRELOAD": libraries, "HOLDFAST_CHAOS_PAGE": str(self._path), **self._storage}

    def __getitem__(self, word: str) -> int:
        return self._words[WORDS.index(word)]

    def __setitem__(self, word: str, value: int) -> None:
        self._words[WORDS.index(word)] = value
