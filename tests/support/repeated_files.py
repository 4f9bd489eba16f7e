"""Runs a script's setup and training in forks, with the life cycle that a rank gives them but without a job."""

import os
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

from holdfast.proto import env
from holdfast.runtime.base.repeat import setup


def tick() -> None:
    """Wait until the clock of file times, which lags, has passed the present."""
    now = time.time()
    while time.clock_gettime(5) <= now:
        time.sleep(0.001)


def tree(root: Path) -> dict[str, Any]:
    """Each file's text, each link's target, and None for each folder."""
    found: dict[str, Any] = {}
    for folder, folders, files in os.walk(root):
        for path in (Path(folder, name) for name in folders + files):
            name = str(path.relative_to(root))
            if path.is_symlink():
                found[name] = path.readlink()
            else:
                found[name] = None if path.is_dir() else path.read_text()
    return found


class Processes:
    """The successive processes of a job, which work in the folder `work`."""

    def __init__(self, root: Path) -> None:
        self.work = root / "work"
        self.private = root / "private"
        self.work.mkdir(parents=True)
        self.private.mkdir()

    def run(self, set_up: Callable[[], Any], train: Callable[[Any], Any] = lambda _: None, **variables: str) -> int:
        """Run one process, and return its pid. `train` gets the result of `set_up`."""
        tick()
        if not (pid := os.fork()):
            try:
                self._live(set_up, train, variables)
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        assert os.waitpid(pid, 0)[1] == 0
        return pid

    def _live(self, set_up: Callable[[], Any], train: Callable[[Any], Any], variables: dict[str, str]) -> None:
        os.chdir(self.work)
        os.environ.update({env.SETUP_RECORDS: str(self.private), **variables})
        since = self.private / f"since-{variables.get('RANK', '0')}"
        if since.exists():
            os.environ[env.TRAINING_SINCE] = since.read_text()
        setup.begin(waits=env.SETUP_ALONE in variables)
        tick()
        result = set_up()
        setup.joining()
        if not since.exists():
            since.write_text(repr(time.time()))
        setup.resumed()
        tick()
        train(result)
