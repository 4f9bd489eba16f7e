"""Objects passed to protect() are snapshotted under the model's own names and restored in another process."""

import json
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.testing._internal.distributed.fake_pg import FakeStore

from holdfast.ckpt.universal.open import open_checkpoint
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.rank import RetentionDecision
from holdfast.proto.recovery.durability import Holdings
from holdfast.runtime.base.device.backend import CpuDevice
from holdfast.runtime.base.snapshot import arenas, writer
from holdfast.runtime.base.snapshot.commit_decision import SuddenEnds
from holdfast.runtime.base.snapshot.writer import Snapshots
from holdfast.runtime.protect.snapshot.deferral import ScriptDeferrer
from holdfast.runtime.protect.snapshot.progress_reporter import Reporter
from holdfast.runtime.protect.snapshot.replicas import ReplicaCheck
from holdfast.runtime.protect.snapshot.retention import ScriptRetention
from holdfast.runtime.protect.snapshot.snapshotter import Snapshotter
from holdfast.runtime.protect.state.module_flags import WaitingGradients
from holdfast.runtime.protect.state.script_state import ScriptState
from holdfast.runtime.protect.update_hooks import UpdateHooks

from support.counting import counted
from support.keeping import Keeper, save
from support.protected import Host
from support.waiting import wait_for

CPU = torch.device("cpu")


def protect(rank: int = 0, world_size: int = 1, **objects: Any) -> ScriptState:
    return ScriptState(objects, rank=rank, world_size=world_size, device=CPU)


@pytest.fixture
def four() -> Iterator[None]:
    """Make this process rank 2 of 4 in a group that delivers no messages."""
    dist.init_process_group("fake", store=FakeStore(), rank=2, world_size=4)
    yield
    dist.destroy_process_group()


# ---- a script with everything -----------------------------------------------------------------------------


class Counts(nn.Module):
    """A module with a non-tensor counter, and both persistent and non-persistent buffers."""

    def __init__(self) -> None:
        super().__init__()
        self.seen = 0
        self.register_buffer("mean", torch.zeros(3))
        self.register_buffer("cache", torch.ones(3), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.seen += 1
        self.mean = self.mean * 0.9 + x.detach().mean(0)  # another tensor each time
        return x + 0.1 * self.mean + 0.01 * self.seen

    def get_extra_state(self) -> dict[str, int]:
        return {"seen": self.seen}

    def set_extra_state(self, state: dict[str, int]) -> None:
        self.seen = state["seen"]


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.module = nn.Linear(3, 3)  # a submodule with this name does not make it a wrapper
        self.frozen = nn.Linear(3, 3).requires_grad_(False)
        self.counts = Counts()
        self.head = nn.Linear(3, 3, bias=False)
        self.head.weight = self.module.weight

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.counts(self.frozen(torch.tanh(self.module(x)))))  # type: ignore[no-any-return]


class Seen:
    """A user's object."""

    def __init__(self) -> None:
        self.losses: list[float] = []

    def state_dict(self) -> dict[str, Any]:
        return {"losses": self.losses}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.losses = list(state["losses"])


class Script:
    """Two models with an optimizer each, an average that none trains, a scheduler and a list."""

    def __init__(self, seed: int) -> None:
        torch.manual_seed(seed)
        self.model, self.critic, self.average = Tied(), nn.Linear(3, 1), nn.Linear(3, 1).requires_grad_(False)
        groups = [{"params": [self.model.module.weight], "lr": 0.05}, {"params": [self.model.module.bias]}]
        self.adam, self.sgd = torch.optim.AdamW(groups, lr=0.1), torch.optim.SGD(self.critic.parameters(), 0.1, 0.9)
        self.scheduler, self.seen = torch.optim.lr_scheduler.ExponentialLR(self.adam, 0.9), Seen()
        self.state = protect(**{name: value for name, value in vars(self).items() if name != "state"})

    def train(self, steps: int) -> None:
        for _ in range(steps):
            loss = self.critic(self.model(torch.randn(4, 3))).square().mean()
            loss.backward()
            for each in (self.adam, self.sgd):
                each.step()
                each.zero_grad()
            self.scheduler.step()
            with torch.no_grad():
                self.average.weight.lerp_(self.critic.weight, 0.1)
            self.seen.losses.append(loss.item())
            self.state.step += 1


def bits(state: ScriptState) -> dict[str, torch.Tensor]:
    return {f"{entry.name}@{entry.state}": entry.tensor.clone() for entry in state.entries()}


class Heads:
    """Trains one head per step with zero gradients for the other. The body is only clipped; the rate is numpy's."""

    def __init__(self, seed: int) -> None:
        torch.manual_seed(seed)
        self.model = nn.ModuleList(nn.Linear(3, 3) for _ in range(3))
        self.adam = torch.optim.AdamW(self.model[1:].parameters())
        self.scheduler = torch.optim.lr_scheduler.LambdaLR(
            self.adam, lambda at: np.cos(np.float32(at / 9)) if at else 1
        )
        self.state = protect(**vars(self))

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.adam.zero_grad(set_to_none=False)
            self.model[1 + self.state.step % 2](self.model[0](torch.randn(4, 3))).square().sum().backward()
            nn.utils.clip_grad_norm_(self.model.parameters(), 1.0)
            self.adam.step()
            self.scheduler.step()
            self.state.step += 1


def test_gradients_of_zeros_gradients_that_pile_up_and_a_rate_of_numpy_come_back(host: Host, tmp_path: Path) -> None:
    unbroken = Heads(0)
    keeper = Keeper(unbroken.state, 0, 1, host.manager_socket)
    unbroken.train(3)
    keeper.keep()
    save(host.manager_socket, 3, 1, tmp_path)
    unbroken.train(2)
    for way in ("from_memory", "from_disk"):
        script = Heads(1)
        getattr(Keeper(script.state, 0, 1, host.manager_socket, tmp_path), way)(3)
        assert type(script.adam.param_groups[0]["lr"]) is np.float32
        script.train(2)
        torch.testing.assert_close(bits(script.state), bits(unbroken.state), rtol=0, atol=0)


def test_a_new_process_resumes_bit_identically_from_memory_and_from_disk(host: Host, tmp_path: Path) -> None:
    unbroken = Script(0)
    keeper = Keeper(unbroken.state, 0, 1, host.manager_socket)
    unbroken.train(3)
    keeper.keep()
    save(host.manager_socket, 3, 1, tmp_path)
    unbroken.train(2)
    expected = bits(unbroken.state)
    for way in ("from_memory", "from_disk"):
        script = Script(1)
        parameters = [id(parameter) for parameter in script.model.parameters()]
        getattr(Keeper(script.state, 0, 1, host.manager_socket, tmp_path), way)(3)
        assert script.state.step == 3
        assert [id(parameter) for parameter in script.model.parameters()] == parameters
        script.train(2)
        found = bits(script.state)
        assert found.keys() == expected.keys()
        assert [name for name in found if not torch.equal(found[name], expected[name])] == [], way
        assert script.seen.losses == unbroken.seen.losses
        assert script.scheduler.get_last_lr() == unbroken.scheduler.get_last_lr()
        assert script.adam.param_groups[0]["lr"] == unbroken.adam.param_groups[0]["lr"] < 0.05
    assert open_checkpoint(tmp_path / "step-00000003").aliases == {"model.head.weight": "model.module.weight"}


def test_a_buffer_that_came_or_grew_while_training_is_put_in_place() -> None:
    model, fresh = nn.Module(), nn.Module()
    for each in (model, fresh):
        each.register_buffer("late", None)
        each.register_buffer("growing", torch.zeros(1))
    model.late, model.growing = torch.ones(2), torch.ones(3)
    kept = protect(model=model)
    state = protect(model=fresh)
    state.load(1, {(entry.name, entry.state): entry.tensor for entry in kept.entries()}, kept.metadata())
    assert (fresh.late.tolist(), fresh.growing.tolist()) == ([1, 1], [1, 1, 1])
    assert fresh.late is not model.late


# ---- names ------------------------------------------------------------------------------------------------


def test_names_are_the_models_own_however_it_is_wrapped(four: None) -> None:
    plain = protect(model=Tied())
    names = [(entry.name, entry.state) for entry in plain.entries()]
    assert names == [
        ("module.weight", "weight"),
        ("module.bias", "weight"),
        ("frozen.weight", "weight"),
        ("frozen.bias", "weight"),
        ("counts.mean", "buffer"),
    ]
    model = Tied()
    model.frozen = checkpoint_wrapper(model.frozen)
    wrapped = protect(model=torch.compile(DistributedDataParallel(torch.compile(model))))
    assert [(entry.name, entry.state) for entry in wrapped.entries()] == names
    assert wrapped.metadata()["extra"] == {"counts": {"seen": 0}}


def test_a_compiled_optimizer_step_calls_the_hooks_as_plain_python() -> None:
    model = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    state = protect(model=model, optimizer=optimizer)
    hooks = UpdateHooks(state, [optimizer])
    seen = []
    hooks.after_update = lambda *_: seen.append((torch.compiler.is_compiling(), model.bias.tolist()))
    hooks.before_update = hooks.after_update
    before = model.bias.detach().clone()
    model(torch.ones(2)).sum().backward()
    torch.compile(lambda: optimizer.step(), backend="eager")()
    assert seen == [(False, before.tolist()), (False, (before - 1).tolist())]
    assert state.gradients.has_uncommitted_update


def test_a_hugging_face_models_config_is_kept_if_all_names_are_the_models_own() -> None:
    class Model(nn.Linear):
        def __init__(self) -> None:
            super().__init__(2, 2)
            self.config = SimpleNamespace(to_json_string=lambda: '{"model_type": "gpt2"}')

    model = Model()
    kept = protect(model=torch.compile(model)).metadata()["config"]
    assert json.loads(kept) == {"model_type": "gpt2", "architectures": ["Model"], "dtype": "float32"}
    assert protect(model=model, other=nn.Linear(2, 2)).metadata()["config"] == ""


def test_the_config_gets_the_problem_type_that_the_first_forward_pass_sets() -> None:
    model = nn.Linear(2, 2)
    model.config = SimpleNamespace(to_json_string=lambda: '{"model_type": "bert"}', problem_type=None)
    state = protect(model=torch.compile(model))
    before = json.loads(state.metadata()["config"])
    model.config.problem_type = "multi_label_classification"
    assert json.loads(state.metadata()["config"]) == before | {"problem_type": "multi_label_classification"}


def test_several_modules_begin_with_their_own_name() -> None:
    state = protect(actor=nn.Linear(2, 2, bias=False), critic=nn.Linear(2, 1, bias=False))
    assert [entry.name for entry in state.entries()] == ["actor.weight", "critic.weight"]


# ---- shared state -------------------------------------------------------------------------------------------


def wrapped(*layers: nn.Module, optimizer: Any = torch.optim.AdamW, outside: bool = False) -> ScriptState:
    model = DistributedDataParallel(nn.Sequential(*layers))
    more = {"other": nn.Linear(1, 1)} if outside else {}
    return protect(2, 4, model=model, optimizer=optimizer(model.parameters()), **more)


class Mine(torch.optim.SGD):
    """A user's optimizer, which may have arbitrary state."""


def test_only_what_a_wrapper_keeps_equal_is_shared_between_ranks(four: None) -> None:
    assert wrapped(nn.Linear(2, 2)).peers() == (0, 1, 2, 3)
    assert wrapped(nn.Linear(2, 2), nn.BatchNorm1d(2)).peers() == (2,), "each rank has statistics of its own"
    assert wrapped(nn.Linear(2, 2), outside=True).peers() == (2,)
    assert wrapped(nn.Linear(2, 2), optimizer=Mine).peers() == (2,)
    bare = nn.Linear(2, 2)
    assert protect(2, 4, model=bare, optimizer=torch.optim.SGD(bare.parameters())).peers() == (2,)


# ---- every step ---------------------------------------------------------------------------------------------


def test_tensors_are_listed_again_only_when_they_are_replaced() -> None:
    model = nn.Linear(3, 2)
    optimizer = torch.optim.AdamW(model.parameters())
    state = protect(model=model, optimizer=optimizer)

    def step() -> list[Any]:
        model(torch.ones(1, 3)).sum().backward()
        optimizer.step()
        return state.entries()

    expected = {(entry.name, entry.state, entry.tensor.shape) for entry in state.entries() + state.future_entries()}
    first = step()
    assert {(entry.name, entry.state, entry.tensor.shape) for entry in first} == expected
    assert all(one is other for one, other in zip(first, step(), strict=True))
    moments = optimizer.state[model.weight]
    moments["exp_avg"] = torch.full((2, 3), 7.0)
    assert bits(state)["weight@exp_avg"].eq(7).all()
    model.weight.data = torch.full((2, 3), 8.0)
    assert bits(state)["weight@weight"].eq(8).all()
    optimizer.load_state_dict(optimizer.state_dict())
    assert bits(state).keys() == {f"{e.name}@{e.state}" for e in first}
    assert state.entries()[2].tensor is optimizer.state[model.weight]["exp_avg"]
    model.extra = nn.Parameter(torch.ones(1))
    optimizer.add_param_group({"params": [model.extra]})
    assert "extra@weight" in bits(state)


def test_what_changes_outside_of_the_optimizers_steps_is_copied_at_once() -> None:
    model, average = nn.Linear(3, 2), nn.Linear(3, 2).requires_grad_(False)
    state = protect(model=model, average=average, optimizer=torch.optim.SGD(model.parameters()))
    assert not any(entry.early for entry in state.entries())
    with torch.no_grad():
        average.weight.mul_(0.5)
    assert [entry.name for entry in state.entries() if entry.early] == ["average.weight"]
    assert [entry.name for entry in state.entries() if entry.early] == ["average.weight"], "from then on"


def test_a_step_executes_only_a_few_lines_for_each_parameter() -> None:
    model = nn.ParameterList(nn.Parameter(torch.ones(1)) for _ in range(1000))
    for parameter in model:
        parameter.grad = torch.ones(1)
    optimizer = torch.optim.AdamW(model.parameters())
    state = protect(model=model, optimizer=optimizer)
    optimizer.step()
    state.entries()
    lines, entries = counted(state.entries)
    assert len(entries) >= 3 * len(model)
    assert lines < 14 * len(model), "twice what it takes to compare the tensors with those of the last step"


# ---- unsupported state ----------------------------------------------------------------------------------------


def snapshot_parts(state, session):
    device = CpuDevice()
    snapshots = Snapshots(state, session, device, every=1)
    reporter = Reporter(state, session, device, lambda report: None, passive=False)
    retention = ScriptRetention(session, snapshots, reporter)
    snapshotter = Snapshotter(
        state=state,
        session=session,
        device=device,
        snapshots=snapshots,
        retention=retention,
        reporter=reporter,
        replicas=ReplicaCheck(state, session, snapshots, lambda report: None),
        deferrer=ScriptDeferrer(state, snapshots.deferrer),
        sudden_ends=SuddenEnds(),
        observers=(),
    )
    return snapshots, retention, snapshotter


class Holds:
    def __init__(self, value: Any) -> None:
        self.state_dict = lambda: {"inner": [value]}
        self.load_state_dict = print


LINEAR = nn.Linear(2, 2)


@pytest.mark.parametrize(
    ("objects", "said"),
    [
        ({"data": [1]}, r"data \(a list\) has no state_dict"),
        ({"optimizer": torch.optim.SGD(LINEAR.parameters())}, r"optimizer trains a parameter of shape \[2, 2\]"),
        ({"model": nn.LazyLinear(2)}, "weight is a lazy or meta tensor"),
        ({"model": nn.Linear(2, 2, device="meta")}, "weight is a lazy or meta tensor"),
        (
            {"model": nn.Linear(2, 2, dtype=torch.complex64)},
            "cannot snapshot weight: it is a Parameter of torch.complex",
        ),
        ({"sampler": Holds({1, 2})}, r"cannot capture sampler\.inner\[0\]"),
        (
            {"sampler": Holds(torch.ones(1, dtype=torch.complex64))},
            r"cannot snapshot sampler\.inner\[0\]: it is a Tensor",
        ),
        (
            {"model": LINEAR, "a": torch.optim.SGD(LINEAR.parameters()), "b": torch.optim.SGD(LINEAR.parameters())},
            "weight is trained by two optimizers, a and b",
        ),
    ],
)
def test_unsupported_state_is_refused_at_once_in_one_line(objects: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said) as error:
        protect(**objects)
    assert "\n" not in str(error.value)


# ---- ranks that differ ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("classes", [(4, 4, 4), (4, 3, 3)], ids=["same shapes", "uneven"])
def test_weights_that_each_rank_has_for_itself_come_back_from_disk_to_that_rank(
    host: Host, tmp_path: Path, classes: tuple[int, ...], caplog: pytest.LogCaptureFixture
) -> None:
    """For example a manually sharded classifier, local experts, or local SGD."""

    def script(rank: int, steps: int, world_size: int = 3) -> ScriptState:
        torch.manual_seed(rank + 10 * steps)
        head = nn.Linear(3, classes[rank])
        optimizer = torch.optim.AdamW(head.parameters())
        for _ in range(steps):
            head(torch.randn(2, 3)).square().sum().backward()
            optimizer.step()
        return protect(rank, world_size, head=head, optimizer=optimizer)

    before = [script(rank, 1 + rank) for rank in range(3)]
    for rank, state in enumerate(before):
        state.step = 3
        Keeper(state, rank, 3, host.manager_socket).keep()
    save(host.manager_socket, 3, 3, tmp_path)
    for rank, state in enumerate(before):
        again = script(rank, 0)
        Keeper(again, rank, 3, "", tmp_path).from_disk(3)
        torch.testing.assert_close(bits(again), bits(state), rtol=0, atol=0)
    assert not caplog.text
    with pytest.raises(ConfigError, match="its 3 ranks held different parts"):
        Keeper(script(0, 0, 2), 0, 2, "", tmp_path).from_disk(3)


# ---- weights that change while they are copied ----------------------------------------------------------------

CHANGES: dict[str, Callable[[Script], object]] = {
    "a critic is clamped": lambda script: script.critic.weight.data.clamp_(-0.01, 0.01),
    "a momentum encoder": lambda script: script.average.bias.data.lerp_(script.critic.bias, 0.1),
    "SAM climbs": lambda script: script.critic.weight.add_(0.1),
    "moments are reset": lambda script: script.adam.state[script.model.module.bias]["exp_avg"].zero_(),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_before_the_optimizers_step_never_gets_into_the_snapshot_of_the_step_before(
    host: Host, change: str
) -> None:
    script = Script(0)
    session: Any = Keeper(script.state, 0, 1, host.manager_socket).session
    snapshots, retention, snapshotter = snapshot_parts(script.state, session)
    for step in (1, 2):
        script.train(1)
        expected = bits(script.state)
        retention.apply(RetentionDecision(decided=-2))  # no buffer is free, so the copy starts after the change
        snapshotter.commit(step)
        with torch.no_grad():
            CHANGES[change](script)
        retention.apply(RetentionDecision(decided=step - 1))
        snapshots.wait_for_copy()
        assert (step in snapshots.arenas.steps()) == (step == 2), "the first one is dropped"
        snapshotter.wait_before_update()
    again = Script(1)
    Keeper(again.state, 0, 1, host.manager_socket).from_memory(2)
    torch.testing.assert_close(bits(again.state), expected, rtol=0, atol=0)
    assert again.state.metadata()["early"] == script.state.metadata()["early"] != []


@pytest.mark.parametrize(
    ("decided", "now", "waits"),
    [
        pytest.param(1, Holdings(parity=2), True, id="the decision is on its way"),
        pytest.param(2, Holdings(parity=1), True, id="parity lags"),
        pytest.param(2, Holdings(parity=2, due=1), True, id="the saver copies"),
        pytest.param(2, Holdings(parity=2, due=1000), False, id="both have caught up"),
    ],
)
def test_the_loop_waits_for_a_free_buffer_only_if_that_helps(
    host: Host, monkeypatch: pytest.MonkeyPatch, decided: int, now: Holdings, waits: bool
) -> None:
    monkeypatch.setattr("holdfast.runtime.protect.snapshot.retention.SOON_S", 0.001)
    script = Script(0)
    session: Any = Keeper(script.state, 0, 1, host.manager_socket).session
    snapshots, retention, snapshotter = snapshot_parts(script.state, session)
    monkeypatch.setattr(snapshots, "holdings", lambda: now)
    both = RetentionDecision(1, decided, frozenset({1, 2}), sealed=2, protected=1, placement=1)
    for number, decision in ((1, RetentionDecision()), (2, RetentionDecision()), (3, both)):
        retention.apply(decision)
        snapshotter.commit(number)
        snapshotter.wait_before_update()
    assert (sorted(snapshots.arenas.steps()), snapshots.skipped, retention._late) == ([1, 2], int(decided < 2), waits)
    assert snapshots.arenas.held()[0][0] == ({1, 2} if decided < 2 else {1, 2, 3}), "a spare takes it"
    for number in (4, 5):
        snapshotter.commit(number)
        session.lease.on_stop_request()
        snapshotter.wait_before_update()
        assert sorted(snapshots.arenas.steps()) == [2, number], (
            "a stopped job keeps its last step, and the one that all have"
        )
        assert sorted(type(snapshots).holdings(snapshots)[:2]) == [1, 2], "other hosts still retain the protected one"


def test_parity_has_room_for_gradients_that_pile_up(host: Host) -> None:
    model = nn.Sequential(nn.Linear(200, 200), nn.Linear(200, 1))
    optimizer = torch.optim.SGD(model[1].parameters())
    snapshots = Keeper(protect(model=model, optimizer=optimizer), 0, 1, host.manager_socket).snapshots
    planned, _ = snapshots.arenas._sizes(at_most=True)
    model(torch.ones(200)).backward()
    optimizer.step()
    assert 2 * model[0].weight.nbytes < snapshots.arenas._sizes(at_most=False)[0] <= planned


def test_a_gradient_of_another_type_than_its_parameter_comes_back() -> None:
    parameter = nn.Parameter(torch.ones(2, dtype=torch.bfloat16))
    parameter.grad_dtype = torch.float32
    for kept in ({}, {"p": torch.ones(2)}):
        WaitingGradients.restore(kept, "1", {"p": parameter})
        torch.testing.assert_close(parameter.grad, kept.get("p", torch.zeros(2)))


def test_a_backward_that_adds_to_the_local_part_of_a_used_gradient_is_noticed(four: None) -> None:
    model = fully_shard(nn.Linear(4, 4), mesh=init_device_mesh("cpu", (4,)))
    optimizer = torch.optim.SGD(model.parameters())
    state = protect(2, 4, model=model, optimizer=optimizer)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    assert not state.metadata()["gradients"]
    model.bias.grad._local_tensor.fill_(1)  # as FSDP2 adds to it; these ranks exchange nothing
    assert "bias" in state.metadata()["gradients"]


def test_replicas_of_an_embedding_with_max_norm_are_snapshotted_separately(four: None) -> None:
    model = DistributedDataParallel(nn.Embedding(4, 2, max_norm=1.0), init_sync=False)
    state = protect(2, 4, model=model, optimizer=torch.optim.SGD(model.parameters()))
    assert state.peers() == (2,)
    assert all(entry.early for entry in state.entries())


def test_replicas_of_a_parameter_unfrozen_under_ddp_are_snapshotted_separately(four: None) -> None:
    model = Tied()
    del model.counts
    state = protect(2, 4, model=DistributedDataParallel(model, init_sync=False))
    assert state.peers() == (0, 1, 2, 3)
    model.requires_grad_(True)
    state.entries()
    assert state.peers() == (2,)


@pytest.mark.parametrize("optimizers", [1, 2])
@pytest.mark.parametrize(
    ("loops", "waits"),
    [
        (["backward step"], False),
        (["backward step drop"], False),
        (["backward step zero"], False),
        (["backward step drop backward"], True),
        (["backward step zero backward"], True),
        (["backward step backward"], True),
        (["backward step", "drop backward"], True),
        (["backward step", ""], True),
    ],
    ids=str,
)
def test_gradients_are_kept_if_no_step_has_used_them_since_the_last_commit(
    optimizers: int, loops: list[str], waits: bool
) -> None:
    models = [nn.Linear(1, 1, bias=False) for _ in range(optimizers)]
    sgds = [torch.optim.SGD(model.parameters()) for model in models]
    state = protect(**{f"one{number}": one for number, one in enumerate([*models, *sgds])})
    does = {"backward": lambda: models[0](torch.ones(1)).backward(), "step": sgds[0].step}
    does |= {"drop": sgds[0].zero_grad, "zero": lambda: sgds[0].zero_grad(set_to_none=False)}
    for loop in loops:
        state.gradients.next_step()
        for word in loop.split():
            does[word]()
    assert bool(state.metadata()["gradients"]) == waits


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda script: script.sgd.zero_grad(), "waiting gradients"),
        (lambda script: setattr(script.model.counts, "mean", torch.ones(3)), "buffers of modules"),
        (lambda script: script.seen.losses[0].copy_(torch.tensor([1, 0])), "seen"),
        (lambda script: script.critic.bias.data.add_(1), "critic.bias"),
        (lambda script: setattr(script.critic.bias, "data", script.critic.bias.data + 1), "weights"),
        (lambda script: script.adam.state.clear(), "optimizer state"),
        (lambda script: [s.update(exp_avg=s["exp_avg"] * 0) for s in script.adam.state.values()], "optimizer state"),
    ],
)
def test_changes_that_a_script_makes_before_its_loop_resumes_are_detected(
    change: Callable[[Script], Any], name: str
) -> None:
    script = Script(0)
    script.train(1)
    script.critic.bias.sum().backward()
    script.seen.losses.insert(0, torch.tensor([0, 1]))
    script.state.mark()
    assert script.state.changed() == []
    change(script)
    assert script.state.changed() == [name]


@pytest.mark.parametrize("has_spare_core", [False, True])
def test_the_first_step_does_not_wait_for_large_buffers_and_still_gets_its_snapshot(host, monkeypatch, has_spare_core):
    monkeypatch.setattr(arenas, "_LARGE_BYTES", 0)
    monkeypatch.setattr(arenas, "_POSTPONED_S", 3600.0)
    monkeypatch.setattr(writer, "_competes", lambda *_: not has_spare_core)
    script = Script(0)
    session = Keeper(script.state, 0, 1, "").session
    session.identity = replace(session.identity, manager_socket=host.manager_socket, own_loop=True)
    snapshots, _, snapshotter = snapshot_parts(script.state, session)
    snapshots.arenas.reserve()
    snapshotter.resumed(0, partition=0, suspect_step=0)
    manager = snapshots.arenas.connect()
    wait_for(lambda: len(manager.list()) == 2 * has_spare_core, 60, "the buffers")
    with monkeypatch.context() as patch:
        patch.setattr(snapshots.schedule, "auto", True)
        assert snapshots.first_step > writer.TRIAL_STEPS, "after a failure until then, the job may start again"
    script.train(1)
    snapshotter.commit(1)
    snapshotter.wait_before_update()
    assert sorted(buffer.whole for buffer in manager.list()) == [*[False] * has_spare_core, True]
    assert 1 in snapshots.arenas.steps()
    snapshots.leave()  # It ends the postponed requests.
    assert [buffer.step for buffer in snapshots.arenas.connect().list()] == [1]
