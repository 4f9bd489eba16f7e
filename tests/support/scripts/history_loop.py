"""A job of support/histories.py: history_loop.py protect|trainer. Under torchrun, it is a loop with torch.save()."""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import TensorDataset

from support import history_script as history
from support.history_script import settings

net = history.network()
rows = history.rows()


def schedule(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.9**step)


def own_loop():
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(net)
    optimizer = torch.optim.Adam(net.parameters(), settings.rate)
    scheduler = schedule(optimizer)
    parts = {"net": net, "optimizer": optimizer, "scheduler": scheduler}
    if settings.holdfast:
        import holdfast

        steps = holdfast.protect(model, optimizer, scheduler).steps(until=settings.steps)
    elif (path := Path(settings.source, "state.pt")).exists():
        saved = torch.load(path)
        for name, part in parts.items():
            part.load_state_dict(saved[name])
        steps = range(saved["step"], settings.steps)
    else:
        steps = range(settings.steps)
    for count, step in enumerate(steps):
        if history.should_stop(count):
            break
        history.step_begins(step + 1)
        x = rows.view(4, 4, 4)[step % 4][dist.get_rank() :: settings.ranks]
        (model(x) - x.sin()).square().mean().backward()
        history.record(step + 1, optimizer.param_groups[0]["lr"])
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
        if not settings.holdfast and history.IS_FIRST_RANK:
            Path(settings.out).mkdir(exist_ok=True)
            state = {name: part.state_dict() for name, part in parts.items()}
            torch.save(state | {"step": step + 1}, Path(settings.out, "state.pt"))
    history.finish(net.parameters())
    dist.barrier()


def with_trainer():
    import holdfast

    optimizers = []

    def make_optimizer(parameters):
        optimizers.append(torch.optim.Adam(parameters, settings.rate))
        return optimizers[-1]

    trainer = holdfast.Trainer(
        layers=list(net),
        loss=torch.nn.functional.mse_loss,
        optimizer=make_optimizer,
        scheduler=schedule,
        data=TensorDataset(rows, rows.sin()),
        microbatch_size=2,
        microbatches=2,
    )
    for count, step in enumerate(trainer.steps(until=settings.steps), 1):
        history.step_begins(step.number)
        is_new = trainer.step < step.number
        rate = optimizers[-1].param_groups[0]["lr"]
        step.run()
        if is_new:
            history.record(step.number, rate)
        if history.should_stop(count):
            break
    history.finish(tensor for _, tensor in sorted(trainer.final_state().items()))


with_trainer() if sys.argv[1] == "trainer" and settings.holdfast else own_loop()
