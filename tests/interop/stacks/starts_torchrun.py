"""A program that starts torchrun itself, and has work of its own afterwards."""

import os
import subprocess
import sys
from pathlib import Path

command = ["-m", "torch.distributed.run", "--nproc_per_node", "2", "--max-restarts", "0"]
command += [str(Path(__file__).with_name("own_loops.py")), *sys.argv[1:]]
if "--as-function" in command:
    from torch.distributed.run import main

    main(command[2:-1])
else:
    subprocess.run([sys.executable, *command], check=True)
Path("afterwards").write_text(os.environ.get("RANK", "not a rank"))
