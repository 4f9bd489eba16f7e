"""Holds the export of a step just before its folder appears, while the file `hold-STEP` exists beside `models`."""

import os
import sys
import time
from pathlib import Path


def hold(event, arguments):
    if event == "os.rename" and (target := Path(arguments[1])).parent.name == "models":
        folder = target.parent.parent
        while (folder / f"hold-{target.name}").exists():
            (folder / "held").write_text(str(os.getppid()))
            time.sleep(0.05)


if "holdfast.ckpt.cli.export_worker" in sys.orig_argv:
    sys.addaudithook(hold)
