"""The job that wrote 19e7d9b2-stages. It runs unchanged under later releases.

Usage: holdfast run --skip-bad-steps 1 --skip-steps 6:6 stages.py. Each rank is one stage. The weights after each step
go to expected.json, or with several ranks to expected-RANK.json. Step 2 cannot read a sample.
"""

import json
from pathlib import Path

import torch
import torch.distributed as dist
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

import holdfast


class Damaged(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        if index == 5:
            raise OSError("the sample is truncated")
        return super().__getitem__(index)


dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
layers = [torch.nn.Linear(3, 3) for _ in range(2)]
loader = torch.utils.data.DataLoader(Damaged(torch.randn(32, 3), torch.randn(32, 3)), batch_size=4)
model = torch.nn.Sequential()
for index, layer in enumerate(layers):
    if index * ranks // len(layers) == rank:
        model.add_module(str(index), layer)
stage = PipelineStage(model, rank, ranks, torch.device("cpu"))
schedule = ScheduleGPipe(stage, 2, torch.nn.functional.mse_loss)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
weights = {}
for step, (x, y) in holdfast.protect(stage, optimizer).batches(loader, until=8):
    schedule.step(*[x] * stage.is_first, target=y if stage.is_last else None)
    optimizer.step()
    optimizer.zero_grad()
    weights[step + 1] = {name: value.flatten().tolist() for name, value in model.named_parameters()}
Path(f"expected-{rank}.json" if ranks > 1 else "expected.json").write_text(json.dumps({"weights": weights}))
dist.destroy_process_group()
