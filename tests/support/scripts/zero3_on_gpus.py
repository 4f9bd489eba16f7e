"""A loop with DeepSpeed's ZeRO-3 on GPUs. With --plain it does not use Holdfast."""

import sys
from pathlib import Path

import deepspeed
import torch
from safetensors.torch import save_file
from torch import nn

import holdfast

STEPS = 22
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 8))
sizes = {"reduce_bucket_size": 200, "stage3_prefetch_bucket_size": 200, "stage3_param_persistence_threshold": 10}
config = {"train_micro_batch_size_per_gpu": 2, "gradient_clipping": 1.0, "zero_optimization": {"stage": 3, **sizes}}
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(model.parameters()), config=config)
torch.manual_seed(1 + engine.global_rank)
for _ in range(STEPS) if "--plain" in sys.argv else holdfast.protect(engine).steps(STEPS):
    engine.backward(engine(torch.randn(2, 8, device=engine.device)).square().mean())
    engine.step()
Path("out").mkdir(exist_ok=True)
with deepspeed.zero.GatheredParameters(list(model.parameters())):
    weights = {name: tensor.cpu() for name, tensor in model.state_dict().items()}
save_file(weights, f"out/rank-{engine.global_rank}.safetensors")
torch.distributed.destroy_process_group()
