"""many_tensors_rank.py PARAMETERS STEPS: trains tiny parameters, and prints when protect() began and its seconds."""

import sys
import time

import torch

import holdfast


def main(parameters: int, steps: int) -> None:
    model = torch.nn.ModuleList(torch.nn.Linear(2, 4, bias=False) for _ in range(parameters))
    optimizer = torch.optim.AdamW(model.parameters())
    began_s = time.monotonic()
    run = holdfast.protect(model, optimizer)
    protect_s = time.monotonic() - began_s
    for _ in run.steps(steps):
        for parameter in model.parameters():
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        optimizer.zero_grad()
    print(began_s, protect_s)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
