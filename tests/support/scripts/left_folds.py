"""Two trainings, each of which leaves its loop after the fifth update, prints its weights and replaces them."""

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
    print(model.weight.tolist())
    model.load_state_dict(torch.nn.Linear(2, 2).state_dict())
    run.end()
