"""Train on three nodes of the Ray cluster at RAY_ADDRESS, each with GPUS GPUs and MEMORY_GB of memory.

python on_ray.py /shared/runs/baseline /shared/train.py --config llama.toml
"""

import os
import sys

import holdfast.ray

storage, script, *arguments = sys.argv[1:]
gpus = int(os.environ.get("GPUS", "8"))
memory_bytes = int(float(os.environ.get("MEMORY_GB", "512")) * 1e9)  # about three times a node's training state
ranks = gpus or 1
resources = {"CPU": ranks, "GPU": gpus, "memory": memory_bytes}
os.environ.setdefault("HOLDFAST_PARITY_SOCKET_IFNAME", "fastest")  # or name an interface, such as ib0
# The job's secret is a private file that Holdfast creates in `storage`.
options = ["--snapshot-every", "auto", "--checkpoint-every", "auto"]
sys.exit(
    holdfast.ray.launch(
        script, arguments, storage=storage, nnodes=3, nproc_per_node=ranks, resources=resources, options=options
    )
)
