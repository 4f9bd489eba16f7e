"""Whether the OOM killer would end all of this host's processes together, as Kubernetes has it do under cgroup v2.

This is only reported. A rank near the limit may never reach it, so replacing it in advance could harm a sound job.
"""

import contextlib
from pathlib import Path
from typing import Final

ROOT: Final = Path("/")
WARNING: Final = (
    "memory.oom.group is set, so one rank that runs out of memory can end all processes and snapshots of its host; use "
    "--checkpoint-dir, and leave room below the memory limit or set the kubelet's singleProcessOOMKill"
)


def is_set() -> bool:
    """Whether this process's cgroup or one above it is killed as a unit."""
    for line in _text(ROOT / "proc/self/cgroup").splitlines():
        if line.startswith("0::/"):
            own = Path(line.removeprefix("0::/"))
            files = (ROOT / "sys/fs/cgroup" / group / "memory.oom.group" for group in (own, *own.parents))
            return any(_text(file).strip() == "1" for file in files)
    return False


def _text(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text(errors="surrogateescape")
    return ""
