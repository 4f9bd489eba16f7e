"""Importing this blocks for as long as the file `gate` is in the working directory; `waits` then has the pid."""

import os
import time
from pathlib import Path

if Path("gate").exists():
    Path("pid").write_text(str(os.getpid()))
    Path("pid").rename("waits")
    while Path("gate").exists():
        time.sleep(0.02)
