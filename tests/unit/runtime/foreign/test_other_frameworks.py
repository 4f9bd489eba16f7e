"""A Trainer and a protected loop continue the training of a plain torch script from its own checkpoint."""

import copy

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_model
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict

from holdfast import ConfigError
from holdfast.ckpt.cli import main
from holdfast.ckpt.formats.registry import open_any
from holdfast.ckpt.formats.resuming import saved_step
from holdfast.runtime.protect.state.script_state import ScriptState

from support.keeping import Keeper, save
from support.threaded_job import ThreadedJob

pytestmark = [pytest.mark.job, pytest.mark.filterwarnings("ignore:torch.distributed is disabled")]
SAVED, STEPS = 4, 7
ROWS = torch.randint(10, (4 * STEPS,), generator=torch.Generator().manual_seed(0))


class Tied(nn.Module):
    def __init__(self, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.embed, self.head = nn.Embedding(10, 6), nn.Linear(6, 10, bias=False)
        self.blocks = nn.ModuleList(nn.Sequential(nn.Linear(6, 6), nn.Tanh()) for _ in range(3))
        self.head.weight = self.embed.weight

    def forward(self, tokens):
        hidden = self.embed(tokens)
        for block in self.blocks:
            hidden = block(hidden)
        return self.head(hidden).float()


def adamw(parameters):
    parameters = list(parameters)
    decayed, others = ([p for p in parameters if (p.dim() > 1) is matrix] for matrix in (True, False))
    return torch.optim.AdamW([{"params": decayed}, {"params": others, "weight_decay": 0.0}], 0.05)


def schedule(optimizer):
    return torch.optim.lr_scheduler.MultiStepLR(optimizer, [3, 5], 0.5)


class Plain:
    def __init__(self, seed, optimizer=adamw, model=None):
        self.model = model or Tied(seed)
        self.optimizer = optimizer(self.model.parameters())
        self.scheduler = schedule(self.optimizer)

    def train(self, first, until):
        losses = {}
        for step in range(first, until):
            tokens = ROWS[4 * step :][:4]
            (loss := nn.functional.cross_entropy(self.model(tokens), tokens)).backward()
            self.optimizer.step()
            self.scheduler.step()
            self.optimizer.zero_grad()
            losses[step + 1] = loss.item()
        return losses

    def state(self):
        return ScriptState(vars(self), rank=0, world_size=1, device=torch.device("cpu"))

    def resume(self, path, step=SAVED):
        return Keeper(self.state(), 0, 1, "").resume(step, path)


def torch_file(run, folder):
    """Its two groups have no names, its model is wrapped, and its step is the index of the last one."""
    weights = {f"module._orig_mod.{name}": value for name, value in run.model.state_dict().items()}
    parts = {"optimizer": run.optimizer.state_dict(), "scheduler": run.scheduler.state_dict()}
    torch.save({"model": weights, "step": SAVED - 1, **parts}, folder / "saved.pt")
    return folder / "saved.pt"


def dcp_folder(run, folder):
    model, optimizer = get_state_dict(run.model, run.optimizer)
    state = {"model": model, "optim": optimizer, "lr": run.scheduler.state_dict(), "step": torch.tensor(SAVED)}
    dcp.save(state, checkpoint_id=folder / "dcp")
    return folder / "dcp"


def converted(run, folder):
    assert main(["convert", str(dcp_folder(run, folder)), str(folder / "universal")]) == 0
    return folder / "universal"


def trainer(path, ranks=2, step=SAVED, **more):
    options = {"model": Tied(2), "optimizer": adamw, "scheduler": schedule, "loss": nn.functional.cross_entropy}
    options |= {"data": [(row, row) for row in ROWS], "shuffle": False, "microbatch_size": 2, "microbatches": 2}
    return ThreadedJob(ranks, "exact", resume=step, checkpoint=path, **options | more)


@pytest.mark.parametrize("write", [torch_file, dcp_folder, converted])
def test_weights_optimizer_step_and_schedule_continue(write, tmp_path, caplog):
    (original := Plain(0)).train(0, SAVED)
    path, expected = write(original, tmp_path), original.train(SAVED, STEPS)
    assert saved_step(open_any(path)).step == SAVED

    message = (loop := Plain(1)).resume(path)
    assert loop.train(SAVED, STEPS) == expected
    assert "Not carried over: the random generators. " in message
    assert "differ" not in message

    for layout in ({"stages": 2}, {"stages": 1, "zero": 1}):
        caplog.clear()
        (threaded := trainer(path, **layout)).train(STEPS)
        assert threaded.losses == pytest.approx(expected, abs=1e-5)
        assert ["Not carried over: the random generators. " in message for message in caplog.messages] == [True]


def test_each_api_continues_the_checkpoint_of_the_other(host, tmp_path):
    expected = Plain(0).train(0, STEPS)
    state = (loop := Plain(0)).state()
    state.step = len(loop.train(0, 2))
    Keeper(state, 0, 1, host.manager_socket).keep()
    (threaded := trainer(save(host.manager_socket, 2, 1, tmp_path), step=2, manager_socket=host.manager_socket)).train(
        SAVED
    )
    (loop := Plain(1)).resume(save(host.manager_socket, threaded.leave(), 2, tmp_path))
    assert threaded.losses | loop.train(SAVED, STEPS) == pytest.approx({n: expected[n] for n in range(3, 8)}, abs=1e-5)


def test_float32_weights_become_the_masters_of_a_bfloat16_trainer(tmp_path):
    (original := Plain(0)).train(0, SAVED)
    path, weight = torch_file(original, tmp_path), original.model.blocks[2][0].weight
    threaded = trainer(path, dtype=torch.bfloat16, master_weights=True)
    found = {e.state: e.tensor for e in threaded.engines[1].entries() if e.name.endswith("blocks.2.0.weight")}
    expected = {"weight": weight.bfloat16(), "fp32": weight, **original.optimizer.state[weight]}
    torch.testing.assert_close(found, expected, rtol=0, atol=0)
    threaded.train(STEPS)
    assert "the precision of its F32 weights" in Plain(1, model=Tied(1).bfloat16()).resume(path)


def test_weights_alone_start_at_step_0_and_the_message_names_the_rest(tmp_path):
    save_model(Tied(0), tmp_path / "model.safetensors")
    expected = Plain(0).train(0, 2)
    assert "the optimizer state, which it does not have" in (loop := Plain(1)).resume(tmp_path, step=0)
    assert loop.train(0, 2) == expected
    (threaded := trainer(tmp_path, step=0)).train(2)
    assert threaded.losses == pytest.approx(expected, abs=1e-5)


def test_a_trainer_refuses_a_rate_that_no_scheduler_explains(tmp_path):
    (run := Plain(0)).train(0, SAVED)
    torch.save({"model": run.model.state_dict(), "optimizer": run.optimizer.state_dict()}, path := tmp_path / "a.pt")
    with pytest.raises(ConfigError, match="Pass --resume-map lr=saved"):
        trainer(path, ranks=1, scheduler=None).train(STEPS)


def test_only_a_frozen_weight_may_be_missing(tmp_path):
    torch.save(
        {name: value for name, value in Tied(0).state_dict().items() if "blocks.1" not in name}, tmp_path / "a.pt"
    )
    with pytest.raises(ConfigError, match=r"is missing weight blocks\.1\.0\.weight"):
        Plain(1).resume(tmp_path / "a.pt", step=0)
    (model := Tied(2)).blocks[1].requires_grad_(False)
    expected = copy.deepcopy(model)
    expected.load_state_dict(torch.load(tmp_path / "a.pt"), strict=False)
    (threaded := trainer(tmp_path / "a.pt", step=0, model=copy.deepcopy(model))).train(1)
    assert "keep the script's values" in (loop := Plain(1, model=model)).resume(tmp_path / "a.pt", step=0)
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)
    assert threaded.losses == pytest.approx(loop.train(0, 1), abs=1e-5)


def test_another_optimizer_an_ambiguous_model_and_a_replaced_file_are_refused(tmp_path):
    (original := Plain(0)).train(0, SAVED)
    path = torch_file(original, tmp_path)
    with pytest.raises(ConfigError, match="state exp_avg, exp_avg_sq, but the script's keeps momentum_buffer"):
        Plain(1, lambda parameters: torch.optim.SGD(parameters, momentum=0.9)).resume(path)
    with pytest.raises(ConfigError, match="was replaced while the job was running"):
        Plain(1).resume(path, step=2)
    torch.save({"student": Tied(0).state_dict(), "teacher": Tied(1).state_dict()}, path)
    with pytest.raises(ConfigError, match=r"--resume-map model=KEY .* student, teacher, none"):
        Plain(1).resume(path, step=0)
