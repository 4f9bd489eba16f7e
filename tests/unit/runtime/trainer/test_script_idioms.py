"""Common idioms in layers, losses and learning rates give single-process bits in every layout and after a kill."""

import copy
import random
from typing import Any

import pytest
import torch
from torch import nn
from torch.nn import functional

from holdfast.proto.errors import ConfigError
from holdfast.proto.planning.plan import Partition, Stage
from holdfast.runtime import Trainer
from holdfast.runtime.trainer.config import TrainerConfig
from holdfast.runtime.trainer.layers.state import resting

from support.threaded_job import ThreadedJob, assert_equal

pytestmark = pytest.mark.job

DIM, CLASSES, STEPS = 6, 3, 4


class Samples:
    """Samples of any shape, with a label derived from the index."""

    def __init__(self, *shape: int) -> None:
        self.shape = shape

    def __len__(self) -> int:
        return 32

    def __getitem__(self, index: int) -> tuple[torch.Tensor, int]:
        return torch.randn(self.shape, generator=torch.Generator().manual_seed(index)), index % CLASSES


def threaded(layers: list[nn.Module], stages: int = 2, replicas: int = 1, **more: Any) -> ThreadedJob:
    torch.manual_seed(0)
    given: dict[str, Any] = {
        "loss": functional.cross_entropy,
        "optimizer": lambda parameters: torch.optim.AdamW(parameters, lr=0.05, weight_decay=0.1),
        "data": Samples(DIM),
        "microbatch_size": 2,
        "microbatches": 4,
    }
    return ThreadedJob(
        stages * replicas, "exact", keep_every=1, layers=layers, stages=stages, replicas=replicas, **(given | more)
    )


def body() -> nn.Module:
    return nn.Sequential(nn.Linear(DIM, DIM), nn.Tanh())


def head() -> nn.Module:
    return nn.Linear(DIM, CLASSES)


# ---- between two layers ------------------------------------------------------------------------------------------


class Pooled(nn.Module):
    """Returns its layer's output and an unused extra output, as pretrained encoders do."""

    def __init__(self) -> None:
        super().__init__()
        self.body, self.pool = body(), body()

    def forward(self, x: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        return self.body(x), self.pool(x)


class First(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.head = head()

    def forward(self, x: torch.Tensor, pooled: torch.Tensor) -> torch.Tensor:
        return torch.as_tensor(self.head(x))


class Turned(nn.Module):
    """Returns a view without copying: the sequence dim first, or a single token."""

    def __init__(self, inner: nn.Module, *, last: bool = False) -> None:
        super().__init__()
        self.inner, self.last = inner, last

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        turned: torch.Tensor = self.inner(x).transpose(1, 2)
        return turned[:, :, 3] if self.last else turned


def pictures() -> list[nn.Module]:
    layers = [
        nn.Sequential(nn.Conv2d(3, 16, 3, padding=1), nn.ReLU()),
        nn.Sequential(nn.BatchNorm2d(16), nn.AvgPool2d(2)),
        nn.Sequential(nn.Conv2d(16, 16, 3), nn.BatchNorm2d(16), nn.AdaptiveAvgPool2d(1)),
        nn.Sequential(nn.Flatten(), nn.Linear(16, CLASSES)),
    ]
    model: Any = nn.Sequential(*layers)
    return list(model.to(memory_format=torch.channels_last))


def turned() -> list[nn.Module]:
    return [
        Turned(nn.Linear(24, 17)),
        Turned(nn.Linear(37, 33)),
        Turned(nn.Sequential(nn.LayerNorm(17), nn.Linear(17, 9)), last=True),
        nn.Linear(9, CLASSES),
    ]


@pytest.mark.parametrize(
    ("layers", "shape", "stages"),
    [([Pooled(), First()], (DIM,), [2]), (pictures(), (3, 12, 12), [2, 3, 4]), (turned(), (37, 24), [2, 3, 4])],
    ids=["an output that nothing uses", "channels last", "transposed"],
)
def test_a_stage_boundary_does_not_change_results(layers: list[nn.Module], shape: Any, stages: list[int]) -> None:
    alone = threaded(layers, 1, data=Samples(*shape))
    alone.train(STEPS)
    for count in stages:
        ranks = threaded(layers, count, data=Samples(*shape))
        ranks.train(STEPS)
        assert_equal(ranks, alone)


# ---- modes and optimizers that the script sets up ---------------------------------------------------------------


def test_explicit_evaluation_mode_is_preserved_and_a_loaded_model_is_put_in_training_mode() -> None:
    norm: Any = nn.Sequential(nn.Linear(DIM, DIM), nn.BatchNorm1d(DIM))
    norm[1].running_mean.fill_(0.3)
    norm[1].eval()
    cold = nn.Sequential(body(), nn.Dropout()).requires_grad_(False).eval()
    ranks = threaded([norm, cold, head()], validation=Samples(DIM), validate_every=1)
    ranks.train(2)
    modules: dict[int, Any] = {
        layer: module for engine in ranks.engines for layer, module in engine.state.modules.items()
    }
    assert torch.equal(modules[0][1].running_mean, torch.full((DIM,), 0.3))
    assert [modules[0].training, modules[0][1].training, modules[1].training] == [True, False, False]
    loaded = [copy.deepcopy(module).eval() for module in (norm, cold, head())]
    assert resting(loaded, dict(enumerate(loaded))) == []


def test_a_resting_layer_gets_the_train_call_of_a_step_before_any_snapshot_is_loaded() -> None:
    class Folding(nn.Linear):
        def train(self, mode: bool = True) -> Folding:
            self.is_folded = not mode
            return super().train(mode)

    ranks = threaded([body(), Folding(DIM, DIM).requires_grad_(False).eval(), head()], stages=1)
    layer = ranks.engines[0].state.modules[1]
    assert (layer.is_folded, layer.training) == (False, False)


def test_a_repartition_preserves_modes_and_does_not_rebuild_layers_that_stay() -> None:
    loaded = [module.eval() for module in (body(), nn.Sequential(body(), nn.Dropout()).requires_grad_(False), head())]
    resting(loaded, {0: loaded[0]})
    loaded[0].train()  # as its first step does
    assert resting(loaded, {0: loaded[0], 1: loaded[1]}) == []
    engine = threaded([body, body, body, head]).engines[0]
    before = engine.state.modules
    engine.follow(Partition(2, (Stage(3, (0,), (4,)), Stage(1, (1,), (4,)))))
    assert [module is before.get(layer) for layer, module in engine.state.modules.items()] == [True, True, False]


class Langevin(torch.optim.SGD):
    """Adds noise to the parameters after each update."""

    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        super().step()
        for parameter in self.param_groups[0]["params"]:
            parameter.data += 0.01 * random.random()


def test_an_update_draws_the_same_random_numbers_in_whatever_process_it_runs() -> None:
    layers, found = [body(), head()], []
    for seed in (1, 2):
        random.seed(seed)
        ranks = threaded(layers, 1, optimizer=lambda parameters: Langevin(parameters, lr=0.1))
        ranks.train(2)
        found.append(ranks.state())
    assert all(torch.equal(value, found[1][name]) for name, value in found[0].items())


# ---- side effects of a forward pass, with a kill ----------------------------------------------------------------


class Average(nn.Module):
    """Replaces a buffer with a new tensor, and a weight's storage with new memory."""

    mean: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.body = body()
        self.gain = nn.Parameter(torch.full((DIM,), 2.0))
        self.register_buffer("mean", torch.zeros(DIM))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.mean = 0.9 * self.mean + 0.1 * x.detach().mean(0)
        self.gain.data = self.gain.data / self.gain.data.norm() * 0.99
        return torch.as_tensor(self.body(x - self.mean) * self.gain)


class Centred(nn.Module):
    """A loss with state."""

    centre: torch.Tensor

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("centre", torch.zeros(CLASSES))

    def forward(self, scores: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        self.centre = 0.9 * self.centre + 0.1 * scores.detach().mean(0)
        return functional.cross_entropy(scores - self.centre, target)


@pytest.mark.parametrize("lost", [0, 1])
def test_state_that_layers_and_the_loss_modify_survives_a_kill(lost: int) -> None:
    """Checks both the lost rank and the survivor that repeats the interrupted step."""
    layers = [Average(), Average(), head()]
    whole, broken = (threaded(layers, loss=Centred()) for _ in range(2))
    whole.train(STEPS)
    broken.train(STEPS, [f"rank={lost},step=3,at=exchange"])
    broken.recover()
    broken.train(STEPS)
    assert_equal(broken, whole)


def test_a_stateful_loss_does_not_overwrite_a_state_entry_named_loss() -> None:
    loss, meter = Centred(), nn.BatchNorm1d(1)
    given: dict[str, Any] = {"layers": [head()], "loss": loss, "data": Samples(DIM), "state": {"loss": meter}}
    config = TrainerConfig(**given, optimizer=torch.optim.SGD, microbatch_size=1, microbatches=1)  # type: ignore[arg-type]
    assert [*config.with_zero("", "exact").state.values()] == [meter, loss]


# ---- changes between steps --------------------------------------------------------------------------------------


def test_a_learning_rate_override_is_reapplied_when_its_step_is_repeated() -> None:
    """A survivor that is rolled back by two steps repeats them within one run()."""
    (worker,) = threaded([head()], 1).workers
    engine = worker.engine
    assert engine.state.optimizer is not None
    (group,) = engine.state.optimizer.param_groups
    captured: Any = None
    for step in (1, 2, 3):
        group["lr"] = step / 10
        engine.adjustments.record_for(step)
        assert group["lr"] == [0.05, 0.1, 0.2][step - 1], "as captured, until the step begins"
        worker.train_step()
        assert group["lr"] == step / 10
        captured = captured or (engine.state.metadata(), {(e.name, e.state): e.tensor for e in engine.state.entries()})
    engine.state.load(captured[1], captured[0])
    engine.adjustments.captured()
    told = []
    for step in (2, 3):
        engine.adjustments.begin(step)
        told.append(group["lr"])
    assert told == [0.2, 0.3]


def rates(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    OPTIMIZERS.append(torch.optim.SGD(parameters, lr=0.1))
    return OPTIMIZERS[-1]


OPTIMIZERS: list[torch.optim.Optimizer] = []


@pytest.mark.parametrize(
    ("change", "behind", "message"),
    [
        (lambda layer: OPTIMIZERS[-1].param_groups[0].update(lr=0.2), True, "the optimizer's lr was set after step"),
        (lambda layer: nn.init.zeros_(layer.weight), True, "has changed a weight in place"),
        (lambda layer: nn.init.zeros_(layer.weight), False, "has changed a weight in place"),
        (lambda layer: layer.requires_grad_(False), False, "requires_grad was changed after the Trainer was created"),
        (lambda layer: OPTIMIZERS[-1].add_param_group({"params": [nn.Parameter(torch.ones(1))]}), False, "changed"),
    ],
)
def test_changes_that_a_replacement_would_miss_are_rejected(change: Any, behind: bool, message: str) -> None:
    layer = nn.Linear(DIM, CLASSES)
    given: dict[str, Any] = {"loss": functional.cross_entropy, "data": Samples(DIM), "optimizer": rates}
    trainer = Trainer(layers=[layer], microbatch_size=2, microbatches=1, **given)

    def train() -> None:
        for step in trainer.steps(until=3):
            if behind:
                step.run()
            change(layer)
            if not behind:
                step.run()

    with pytest.raises(ConfigError, match=message):
        train()


class Tempered(nn.Linear):
    def __init__(self) -> None:
        super().__init__(DIM, CLASSES)
        self.register_buffer("temperature", torch.ones(()))
        self.rows = 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.rows += len(x)
        return super().forward(x) / self.temperature


class Shadow:
    def __init__(self) -> None:
        self.value = torch.zeros(CLASSES)

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value.clone()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.value = state["value"]


@pytest.mark.parametrize(
    ("change", "behind", "changed"),
    [
        (lambda layer, average: average.value.add_(1), True, ["state['average']"]),
        (lambda layer, average: layer.temperature.mul_(0.9), True, ["layer 0.temperature"]),
        (lambda layer, average: layer.temperature.data.mul_(0.9), True, ["layer 0.temperature"]),
        (lambda layer, average: layer.weight.data.mul_(0.9), True, ["the weights"]),
        (lambda layer, average: layer.temperature.zero_().add_(2), True, []),
        (lambda layer, average: setattr(layer, "rows", 2 * layer.rows), True, ["layer 0"]),
        (lambda layer, average: setattr(layer, "rows", 0), True, []),
        (lambda layer, average: layer.temperature.mul_(0.9), False, []),
    ],
)
def test_state_that_the_loop_advances_after_a_step_is_known_to_be_lost(change: Any, behind: bool, changed: Any) -> None:
    average = Shadow()
    given: dict[str, Any] = {"loss": functional.cross_entropy, "data": Samples(DIM), "optimizer": rates}
    trainer = Trainer(layers=[Tempered], microbatch_size=2, microbatches=1, state={"average": average}, **given)
    engine = trainer._worker.engine
    for step in trainer.steps(until=4):
        if behind:
            step.run()
        change(engine.state.modules[0], average)
        if not behind:
            step.run()
    assert engine.outside.essential == [f"what the loop changes in {name} after step.run()" for name in changed]


@pytest.mark.parametrize(
    "write", [lambda weight: weight.data[0].zero_(), lambda weight: setattr(weight, "data", weight.data * 0.9)]
)
def test_a_write_that_zero_3_would_lose_is_rejected(write: Any) -> None:
    layer = nn.Linear(DIM, CLASSES)
    given: dict[str, Any] = {"loss": functional.cross_entropy, "data": Samples(DIM), "optimizer": rates}
    steps = Trainer(layers=[layer], microbatch_size=2, microbatches=1, zero=3, **given).steps(until=2)
    next(steps).run()
    write(layer.weight)
    with pytest.raises(ConfigError, match="the change would be lost"):
        next(steps).run()
