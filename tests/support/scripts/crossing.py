"""Trains wide layers with ZeRO-3, and records the gradient bytes that each rank sends to each other one."""

import json
import sys
from collections import Counter
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

import holdfast
from holdfast.runtime.trainer.comm.data_plane import SocketPlane
from holdfast.runtime.trainer.comm.torch_dist import DistributedPlane

WIDTH = 512
LAYERS = 3
STEPS = 3
ROUNDS = 2


def count(plane, sent):
    all_to_all = plane.all_to_all

    def counted(self, outgoing, incoming):
        sent.update({peer: sum(tensor.nbytes for tensor in tensors) for peer, tensors in outgoing.items()})
        return all_to_all(self, outgoing, incoming)

    plane.all_to_all = counted


def main():
    out = Path(sys.argv[-1])
    out.mkdir(parents=True, exist_ok=True)
    sent = Counter()
    count(SocketPlane, sent)
    count(DistributedPlane, sent)
    torch.manual_seed(0)
    trainer = holdfast.Trainer(
        layers=[lambda: nn.Linear(WIDTH, WIDTH)] * LAYERS,
        optimizer=torch.optim.AdamW,
        loss=nn.functional.mse_loss,
        data=torch.utils.data.TensorDataset(*torch.randn(2, 128, WIDTH)),
        microbatch_size=2,
        microbatches=8 * ROUNDS,
        stages=1,
    )
    for step in trainer.steps(until=STEPS):
        step.run()
    save_file(trainer.final_state(), out / f"rank-{trainer.rank}.safetensors")
    (out / f"sent-{trainer.rank}").write_text(json.dumps([sent[peer] for peer in range(8)]))


if __name__ == "__main__":
    main()
