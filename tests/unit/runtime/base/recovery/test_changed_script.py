"""A resume compares the script with the checkpoint, and restores from disk whatever it restores from memory."""

import logging
import weakref
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, ReduceLROnPlateau

from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.proto.errors import ConfigError
from holdfast.proto.ids import NO_STEP
from holdfast.runtime.base.recovery import batched
from holdfast.runtime.base.state.tensor_views import bytes_of
from holdfast.runtime.protect.state.script_state import ScriptState
from holdfast.runtime.trainer.rollback import Undo

from support.keeping import Keeper, save
from support.threaded_job import ThreadedJob

pytestmark = pytest.mark.job
STORED = Path(__file__).parents[4] / "compatibility" / "stored" / "a6affdf6" / "checkpoints" / "step-00000004"


class Average:
    def __init__(self, decay):
        self.decay, self.updates = decay, 0

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


class Loop:
    def __init__(self, *, lr=0.1, weight_decay=0.01, schedule=None, decay=0.9, model=None):
        torch.manual_seed(0)
        self.model, self.average = model or nn.Linear(3, 3), Average(decay)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr, weight_decay=weight_decay)
        self.group, self.scheduler = self.optimizer.param_groups[0], schedule and schedule(self.optimizer)
        objects = {
            name: vars(self)[name] for name in ("model", "optimizer", "average", "scheduler") if vars(self)[name]
        }
        self.state = ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu"))

    def train(self, steps):
        for _ in range(steps):
            self.model(torch.ones(2, 3)).square().sum().backward()
            self.optimizer.step()
            self.optimizer.zero_grad()
            self.average.updates += 1
            self.state.step += 1
            if self.scheduler:
                self.scheduler.step(*[1.0] * isinstance(self.scheduler, ReduceLROnPlateau))
        return self

    def saved(self, host, folder):
        Keeper(self.state, 0, 1, host.manager_socket).keep()
        return save(host.manager_socket, self.state.step, 1, folder)

    def resume(self, checkpoint):
        return Keeper(self.state, 0, 1, "").resume(4, checkpoint)


def cosine(steps):
    return lambda optimizer: CosineAnnealingLR(optimizer, steps)


def test_a_resume_holds_one_batch_of_the_checkpoint_and_reads_each_byte_once(host, tmp_path, monkeypatch):
    def deep():
        return nn.Sequential(nn.Linear(3, 64), *(nn.Linear(64, 64) for _ in range(20)))

    saved, loop = Loop(model=deep()).train(4), Loop(model=deep())
    checkpoint = saved.saved(host, tmp_path)
    state_bytes = 3 * sum(parameter.nbytes for parameter in saved.model.parameters())
    storages, sizes, peaks = weakref.WeakSet(), [], []

    def counted(tensor):
        storages.add(tensor.untyped_storage())
        sizes.append(tensor.nbytes)
        peaks.append(sum(storage.nbytes() for storage in storages))
        return bytes_of(tensor)

    monkeypatch.setattr(batched, "BATCH_BYTES", state_bytes // 10)
    monkeypatch.setattr(batched, "bytes_of", counted)
    loop.resume(checkpoint)
    assert sum(sizes) == state_bytes
    assert batched.BATCH_BYTES / 2 < max(peaks) <= batched.BATCH_BYTES + 2 * max(sizes)
    for name in ("model", "optimizer"):
        loaded, original = (vars(one)[name].state_dict() for one in (loop, saved))
        torch.testing.assert_close(loaded.get("state", loaded), original.get("state", original), rtol=0, atol=0)


def test_damage_in_a_later_batch_refuses_the_resume_and_leaves_no_state(host, tmp_path, monkeypatch):
    checkpoint, loop = Loop().train(4).saved(host, tmp_path), Loop()
    (slab,) = open_checkpoint(str(checkpoint)).tensor("bias", "exp_avg_sq").slabs
    data = bytearray((checkpoint / slab.span.file).read_bytes())
    data[slab.span.offset] ^= 1
    (checkpoint / slab.span.file).write_bytes(data)
    monkeypatch.setattr(batched, "BATCH_BYTES", 1)
    with pytest.raises(ConfigError, match="digest mismatch"):
        loop.resume(checkpoint)
    assert loop.state.step == NO_STEP


def test_the_scripts_fixed_settings_apply_and_one_message_lists_them(host, tmp_path):
    checkpoint = Loop(schedule=cosine(10)).train(4).saved(host, tmp_path)
    assert Loop(schedule=cosine(10)).resume(checkpoint) == ""

    changed = {"lr": 0.02, "weight_decay": 0.3, "schedule": cosine(30)}
    loop, fresh = Loop(**changed, decay=0.5), Loop(**changed).train(4)
    message = loop.resume(checkpoint)
    for phrase in (
        "T_max of scheduler is 10 in the checkpoint and 30 here (the script's applies)",
        "weight_decay is 0.01 in the checkpoint and 0.3 here (the script's applies)",
        "initial_lr is 0.1 in the checkpoint and 0.02 here (the script's applies)",
        "decay of average is 0.9 in the checkpoint and 0.5 here (the checkpoint's applies)",
    ):
        assert phrase in message
    assert message.count("applies") == 4
    assert (loop.group["weight_decay"], vars(loop.average)) == (0.3, {"decay": 0.9, "updates": 4})
    for _ in range(3):
        assert loop.group["lr"] == fresh.group["lr"]
        loop.train(1), fresh.train(1)

    unscheduled = Loop()
    assert "Not carried over: the state of scheduler" in unscheduled.resume(checkpoint)
    assert unscheduled.group["lr"] == 0.1


def test_a_value_that_training_has_changed_continues(host, tmp_path):
    def plateau(patience):
        return lambda optimizer: ReduceLROnPlateau(optimizer, factor=0.5, patience=patience)

    checkpoint = Loop(schedule=plateau(1)).train(4).saved(host, tmp_path)
    same, other = Loop(schedule=plateau(1)), Loop(lr=0.3, schedule=plateau(7))
    assert (same.resume(checkpoint), same.group["lr"]) == ("", 0.05)
    assert "lr is 0.05 in the checkpoint and 0.3 here (the checkpoint's applies)" in other.resume(checkpoint)
    assert (other.group["lr"], other.scheduler.patience, other.scheduler.num_bad_epochs) == (0.05, 7, 1)


class Observed(nn.Linear):
    """Its first forward resizes one buffer, as an observer of quantization-aware training does."""

    def __init__(self, *, lazy=False):
        super().__init__(3, 3)
        self.register_buffer("peak", torch.empty(0))
        if lazy:
            self.register_buffer("first", None)

    def forward(self, inputs):
        self.peak = self.weight.detach().amax(1)
        if hasattr(self, "first") and self.first is None:
            self.first = self.bias.detach().clone()
        return super().forward(inputs)


def test_buffers_that_were_resized_or_set_in_training_come_back_from_disk(host, tmp_path):
    trained, loop = Loop(model=Observed(lazy=True)).train(4), Loop(model=Observed(lazy=True))
    assert loop.resume(trained.saved(host, tmp_path)) == ""
    torch.testing.assert_close(loop.model.state_dict(), trained.model.state_dict(), rtol=0, atol=0)


def arguments(**more):
    torch.manual_seed(0)
    return {
        "layers": [nn.Linear(3, 4), nn.Linear(4, 2)],
        "data": [(torch.randn(3), torch.randn(2)) for _ in range(32)],
        "loss": nn.functional.mse_loss,
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.05),
        "scheduler": lambda optimizer: torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5),
        **{"microbatch_size": 2, "microbatches": 2, **more},
    }


def samples(threaded, steps):
    source, count = threaded.engines[0].prefetcher.source, threaded.arguments["microbatches"]
    return [index for step in steps for microbatch in range(count) for index in source.samples(step, microbatch)]


def test_a_trainer_reports_the_settings_of_all_stages_in_one_message(host, tmp_path, caplog):
    def last_decays(parameters):
        is_last = parameters.named_parameters()[0][0].startswith("1.")
        return torch.optim.AdamW(parameters, lr=0.05, weight_decay=0.2 if is_last else 0.01)

    first = ThreadedJob(2, "exact", manager_socket=host.manager_socket, **arguments(loss_scale=8.0))
    first.train(4)
    order, checkpoint = samples(first, range(1, 9)), save(host.manager_socket, first.leave(), 2, tmp_path)
    changed = arguments(loss_scale=2.0, clip_norm=1.0, microbatch_size=3, optimizer=last_decays)
    with caplog.at_level(logging.WARNING):
        threaded = ThreadedJob(2, "exact", resume=4, checkpoint=checkpoint, **changed)
    (message,) = caplog.messages
    for name, before, now in (("loss_scale", 8.0, 2.0), ("clip_norm", None, 1.0), ("microbatch_size", 2, 3)):
        assert f"{name} is {before} in the checkpoint and {now} here (the script's applies)" in message
    assert "weight_decay is 0.01 in the checkpoint and 0.2 here (the script's applies)" in message
    assert [(e.scaler.scale, e.state.groups()[0]["weight_decay"]) for e in threaded.engines] == [
        (2.0, 0.01),
        (2.0, 0.2),
    ]
    assert samples(threaded, (5, 6)) == order[16:28]


@pytest.mark.parametrize(("size", "count"), [(2, 2), (3, 1)])
def test_a_checkpoint_of_an_earlier_release_resumes_at_its_sample(size, count):
    order = samples(ThreadedJob(1, "exact", **arguments()), range(1, 9))
    threaded = ThreadedJob(
        1, "exact", resume=4, checkpoint=STORED, **arguments(microbatch_size=size, microbatches=count)
    )
    assert samples(threaded, (5, 6)) == order[16:][: 2 * size * count]


class Resizing(Observed):
    def forward(self, inputs):
        self.peak.resize_(3).copy_(self.weight.detach().amax(1))
        return nn.Linear.forward(self, inputs)


def test_a_step_that_resizes_a_buffer_in_place_can_be_undone():
    threaded = ThreadedJob(2, "exact", **arguments(layers=[Resizing(), nn.Linear(3, 2)]))
    state = threaded.engines[0].state
    before = Undo(state, torch.device("cpu"))
    threaded.train(1)
    assert state.buffers(0)[0].shape == (3,)
    before.restore()
    assert state.buffers(0)[0].shape == (0,)


def test_a_trainer_restores_a_resized_buffer(host, tmp_path):
    def options():
        return arguments(layers=[Observed(), nn.Linear(3, 2)])

    first = ThreadedJob(1, "exact", manager_socket=host.manager_socket, **options())
    first.train(2)
    threaded = ThreadedJob(
        1, "exact", resume=2, checkpoint=save(host.manager_socket, first.leave(), 1, tmp_path), **options()
    )
    assert threaded.engines[0].state.buffers(0)[0].equal(first.engines[0].state.buffers(0)[0])
