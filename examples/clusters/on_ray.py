"""Train on three nodes of the Ray cluster at RAY_ADDRESS.

python on_ray.py /shared/run /shared/train.py --config llama.toml
"""

import sys

import holdfast.ray

storage, script, *arguments = sys.argv[1:]
sys.exit(holdfast.ray.launch(script, arguments, storage=storage, nnodes=3))
