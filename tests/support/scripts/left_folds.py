"""Two trainings, each of which leaves its loop after the fifth update and prints its weights."""

import torch

import holdfast

for fold in range(2):
    torch.manual_seed(fold)
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.AdamW(model.parameters())
    run = holdfast.protect(model, optimizer)
    for step in run.steps(100):
        model(torch.randn(2)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 4:
            break
    run.end()
    print(model.weight.tolist())
