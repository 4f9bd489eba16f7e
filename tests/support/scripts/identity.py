"""Prints what a script can see of the interpreter it runs in; its first incarnation then kills itself."""

import json
import os
import pickle
import signal
import sys
import time
from pathlib import Path

from holdfast.proto.lease import Phase

from support.scripts.agent_client import Client


class Local:
    """Must be found by pickle under __main__."""


def is_open(descriptor: int) -> bool:
    """Whether it is open in this process."""
    return os.path.islink(f"/proc/self/fd/{descriptor}")


def standbys() -> tuple[int, int]:
    """Count the fork servers and standbys of this process's parent, the agent."""
    titles = []
    for path in Path("/proc").glob("[0-9]*"):
        try:
            if int((path / "stat").read_text().rpartition(")")[2].split()[1]) == os.getppid():
                titles.append((path / "cmdline").read_bytes())
        except OSError:
            continue
    return tuple(sum(title.startswith(b"holdfast " + word) for title in titles) for word in (b"zygote", b"standby"))


def main() -> None:
    client = Client()
    client.renew(Phase.USER)
    seen = {
        "incarnation": client.incarnation,
        "name": __name__,
        "file": __file__,
        "argv": sys.argv,
        "path0": sys.path[0],
        "cwd": os.getcwd(),
        "pickled": type(pickle.loads(pickle.dumps(Local()))).__module__
        if sys.modules["__main__"].__dict__ is globals()
        else "",
        "session": os.getsid(0) == os.getpid(),
        "environment": {k: v for k, v in os.environ.items() if k not in ("HOLDFAST_INCARNATION",)},
        "descriptors": sorted({os.readlink(f"/proc/self/fd/{fd}").split(":")[0] for fd in ("0", "1", "2")}),
        "open": sorted(os.readlink(f"/proc/self/fd/{fd}").split(":")[0] for fd in range(3, 64) if is_open(fd)),
        "unbuffered": sys.stdout.write_through,
        "handlers": [repr(signal.getsignal(n)) for n in (signal.SIGTERM, signal.SIGCHLD, signal.SIGPIPE)],
    }
    print(json.dumps(seen), flush=True)
    if client.incarnation == 0:
        while standbys() == (1, 0):  # without a standby, a fresh process would replace this one
            time.sleep(0.05)
        os.kill(os.getpid(), signal.SIGKILL)
    client.send({"done": True})


if __name__ == "__main__":
    main()
