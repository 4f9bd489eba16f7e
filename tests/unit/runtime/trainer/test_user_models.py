"""Realistic user models give the losses of a plain training loop, and identical bits in every layout."""

import copy
import functools
import math
import random
import threading
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from holdfast.proto.errors import ConfigError, JobFailed
from holdfast.runtime.base.state.inspection import living
from holdfast.runtime.trainer.layers import attributes
from holdfast.runtime.trainer.layers.tied_weights import find_ties, join_ties, reject_hidden_ties, separate

from support.threaded_job import ThreadedJob, assert_equal

pytestmark = pytest.mark.job

WORDS, DIM, STEPS, MICROBATCHES, SIZE = 11, 8, 4, 4, 2
LAYOUTS: list[dict[str, Any]] = [
    {"stages": 1},
    {"stages": 2},
    {"stages": 3},
    {"stages": 2, "replicas": 2},
    {"stages": 2, "replicas": 2, "zero": 1},
    {"stages": 2, "interleave": 2},
]
Make = Callable[[list[nn.Parameter]], torch.optim.Optimizer]


class Sentences:
    """A dataset of token sequences and their next tokens."""

    def __len__(self) -> int:
        return 64

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        words = torch.randint(WORDS, (5,), generator=torch.Generator().manual_seed(index))
        return words, words.roll(1)


def next_word(scores: torch.Tensor, words: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(scores.flatten(0, 1), words.flatten())


def adamw(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=0.02)


class Head(nn.Module):
    """An output layer tied to the embedding. `twice` also registers the weight under a second name."""

    def __init__(self, words: nn.Embedding, *, twice: bool = False) -> None:
        super().__init__()
        self.weight = words.weight
        if twice:
            self.table = words

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x @ self.weight.T + (0.1 * x @ self.table.weight.T if "table" in self._modules else 0.0)


class Mixed(nn.Module):
    """Uses the embedding table in the middle of the model; with `sometimes`, only for some microbatches."""

    def __init__(self, words: nn.Embedding, *, sometimes: bool = False) -> None:
        super().__init__()
        self.weight, self.linear, self.sometimes = words.weight, nn.Linear(DIM, DIM), sometimes

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if self.sometimes and x.sum() > 0:
            return self.linear(x)
        return self.linear(x + torch.tanh(x @ self.weight.T) @ self.weight)


class Around(nn.Module):
    """Wraps a module that other layers share, and adds parameters of its own."""

    def __init__(self, inner: nn.Module) -> None:
        super().__init__()
        self.inner, self.scale = inner, nn.Parameter(torch.rand(DIM))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.scale * self.inner(x)


def frozen(module: nn.Module) -> nn.Module:
    return module.requires_grad_(False)


def block() -> nn.Module:
    return nn.Sequential(nn.LayerNorm(DIM), nn.Linear(DIM, DIM), nn.Tanh())


def models() -> dict[str, list[nn.Module]]:
    torch.manual_seed(0)
    words, one = nn.Embedding(WORDS, DIM), block()
    head = nn.Linear(DIM, WORDS)
    cold = frozen(nn.Embedding(WORDS, DIM))
    return {
        "a weight in three layers": [words, Mixed(words), block(), Head(words)],
        "a weight in five layers, twice in the last": [
            words,
            Mixed(words),
            Mixed(words),
            Mixed(words),
            Head(words, twice=True),
        ],
        "a weight that one layer uses sometimes": [words, Mixed(words, sometimes=True), block(), Head(words)],
        "one block four times": [words, one, one, one, one, Head(words)],
        "one block at two places that are not neighbours": [words, one, block(), one, head],
        "one block inside others": [words, Around(one), Around(one), nn.Sequential(one, block()), head],
        "a frozen weight in three layers": [cold, Mixed(cold), block(), Head(cold)],
        "nothing to train in the first layers": [cold, frozen(block()), block(), head],
        "nothing to train in the middle": [words, block(), frozen(block()), nn.Tanh(), head],
        "nothing to train at the end": [words, block(), block(), frozen(nn.Linear(DIM, WORDS))],
        "layers that begin in place": [
            words,
            *[nn.Sequential(nn.ReLU(inplace=True), nn.Linear(DIM, DIM)) for _ in "ab"],
            head,
        ],
    }


def threaded(layers: list[nn.Module], layout: dict[str, Any], **more: Any) -> ThreadedJob:
    given: dict[str, Any] = {"data": Sentences(), "loss": next_word, "optimizer": adamw, "shuffle": False}
    given |= {"microbatch_size": SIZE, "microbatches": MICROBATCHES, "clip_norm": 0.5, **layout, **more}
    return ThreadedJob(layout.get("stages", 1) * layout.get("replicas", 1), "exact", layers=layers, **given)


def plain(layers: list[nn.Module], optimizer: Make = adamw, data: Any = None) -> list[float]:
    """Return the losses of a training loop without Holdfast."""
    model, data = nn.Sequential(*copy.deepcopy(layers)), data or Sentences()
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    made, losses = optimizer(trained), []
    for step in range(STEPS):
        first, total = step * SIZE * MICROBATCHES, 0.0
        for at in range(first, first + SIZE * MICROBATCHES, SIZE):
            x, y = (torch.stack(part) for part in zip(*(data[at + i] for i in range(SIZE)), strict=True))
            loss = next_word(model(x), y) / MICROBATCHES
            loss.backward()
            total += loss.item()
        nn.utils.clip_grad_norm_(trained, 0.5)
        made.step()
        made.zero_grad()
        losses.append(total)
    return losses


def assert_as_a_plain_loop(layers: list[nn.Module], optimizer: Make = adamw) -> None:
    """Compare in float64: a plain loop sums in a different order, and the float32 error depends on the CPU."""
    precise = [layer.double() for layer in copy.deepcopy(layers)]
    ranks = threaded(precise, LAYOUTS[0], optimizer=optimizer)
    ranks.train(STEPS)
    assert list(ranks.losses.values()) == pytest.approx(plain(precise, optimizer), rel=1e-12)


@pytest.mark.parametrize("name", models())
def test_every_layout_gives_the_bits_of_one_rank_and_the_losses_of_a_plain_loop(name: str) -> None:
    assert_as_a_plain_loop(models()[name])
    alone: dict[int, float] = {}
    for layout in LAYOUTS:
        ranks = threaded(models()[name], layout)
        ranks.train(STEPS)
        alone = alone or ranks.losses
        assert ranks.losses == alone, layout
        assert {engine.report.lr for engine in ranks.engines if engine.report} == {0.02}, "every rank tells the rate"


class Long:
    """A stream of sequences padded to the longest in their batch, as by a collator. One is very long."""

    def __init__(self) -> None:
        self.at = 0

    def __iter__(self) -> Any:
        while True:
            self.at += 1
            length = 1 + self.at * 7 % 5 + 20 * (self.at == 6)
            words = torch.randint(WORDS, (SIZE, length), generator=torch.Generator().manual_seed(self.at))
            yield words, words.roll(1, dims=1)

    def state_dict(self) -> dict[str, Any]:
        return {"at": self.at}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.at = state["at"]


def test_microbatches_may_have_any_length() -> None:
    layers, runs = models()["one block four times"], []
    for layout in LAYOUTS:
        ranks = threaded(layers, layout, data=Long(), validation=Long(), validate_every=2, validation_microbatches=4)
        ranks.train(STEPS)
        runs.append(ranks.losses)
    assert all(losses == runs[0] for losses in runs)


# ---- optimizer groups that differ between stages ----------------------------------------------------------------


def one_each(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    """One group per parameter, with learning rates that differ between stages."""
    groups = [{"params": [p], "lr": 0.01 * p.dim()} for p in parameters]
    return torch.optim.SGD(groups, lr=0.01, momentum=0.9)


class Both(torch.optim.Optimizer):
    """Updates matrices and other tensors differently, requires labelled groups, and records its parameters."""

    made: list[Any] = []  # noqa: RUF012

    def __init__(self, groups: Any) -> None:
        assert all(set(group) == {"params", "lr", "matrices"} for group in groups)
        self.made.append([parameter for group in groups for parameter in group["params"]])
        super().__init__(groups, {})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:  # type: ignore[override]
        for group in self.param_groups:
            for parameter in group["params"]:
                kept = self.state[parameter]
                kept["sum"] = kept.get("sum", 0) + parameter.grad
                update = kept["sum"].sign() if group["matrices"] else parameter.grad
                parameter.data = parameter.data - group["lr"] * update  # replaces the parameter's storage


def matrices_apart(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
    groups = [
        {"params": [p for p in parameters if (p.dim() == 2) is two], "lr": 0.01 if two else 0.1, "matrices": two}
        for two in (True, False)
    ]
    return Both([group for group in groups if group["params"]])


@pytest.mark.parametrize("optimizer", [one_each, matrices_apart])
def test_stages_may_have_different_groups_and_rates_and_optimizers_see_only_the_users_parameters(
    optimizer: Make,
) -> None:
    layers = models()["one block four times"]
    assert_as_a_plain_loop(layers, optimizer)
    alone: dict[int, float] = {}
    for layout in LAYOUTS[:4]:
        Both.made.clear()
        ranks = threaded(layers, layout, optimizer=optimizer)
        ranks.train(STEPS)
        alone = alone or ranks.losses
        assert ranks.losses == alone, layout
        assert all(engine.state.future_entries(at_most=True) for engine in ranks.engines), "room for its state"
        ours = {id(p) for engine in ranks.engines for p in engine.state.parameters.values()}
        assert {id(p) for made in Both.made for p in made} <= ours


def test_one_parameter_that_would_be_updated_in_two_ways_is_refused() -> None:
    words = nn.Embedding(WORDS, DIM)

    def uneven(parameters: list[nn.Parameter]) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, lr=0.1 / len(parameters))

    with pytest.raises(
        ConfigError, match=r"optimizer's lr is 0\.0\d+ for 0\.weight on rank 0, and 0\.1 for 3\.weight on rank 1"
    ):
        threaded([words, block(), nn.Tanh(), Head(words)], {"stages": 2, "split": [3, 1]}, optimizer=uneven)


# ---- a step whose total count is zero ---------------------------------------------------------------------------


def masked(scores: torch.Tensor, words: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Only every second sample has labels. Without any labels, the loss is a constant."""
    counts = words[words < 4]
    if not len(counts):
        return torch.zeros(()), torch.zeros(())
    return nn.functional.cross_entropy(scores[words < 4], counts, reduction="sum"), torch.tensor(len(counts))


class Silent(Sentences):
    """The samples of the second step have no valid labels."""

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        words, labels = super().__getitem__(index)
        step = index // (SIZE * MICROBATCHES)
        return words, torch.full_like(labels, 4) if step == 1 else labels


@pytest.mark.parametrize("layout", LAYOUTS[:4], ids=str)
def test_a_step_with_a_count_of_zero_is_skipped_and_reported_as_skipped(layout: dict[str, Any]) -> None:
    layers = [nn.Embedding(WORDS, DIM), block(), nn.Linear(DIM, WORDS)]
    ranks = threaded(layers, layout, data=Silent(), loss=masked, validation=Silent(), validate_every=1)
    ranks.train(1)
    before = {name: tensor.clone() for name, tensor in ranks.state().items()}
    ranks.train(2)
    for engine in ranks.engines:
        assert engine.report is not None
        assert (engine.report.skipped, engine.report.grad_norm) == (True, 0.0)
        assert math.isnan(engine.report.loss)
    assert all(torch.equal(tensor, before[name]) for name, tensor in ranks.state().items())
    ranks.train(3)
    assert ranks.losses[3] < 3, "and the job goes on"


class Borrower(nn.Module):
    """An output layer that uses a weight without registering it."""

    def __init__(self, words: nn.Embedding) -> None:
        super().__init__()
        self.words = (words,)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x @ self.words[0].weight.T


def test_an_unregistered_weight_is_rejected_in_every_layout() -> None:
    words = nn.Embedding(WORDS, DIM)
    for layout in LAYOUTS[:2]:
        with pytest.raises(ConfigError, match=r"layer 2 \(Borrower\) uses a parameter of shape \[11, 8\] that is not"):
            threaded([words, block(), Borrower(words)], layout).train(1)
    with pytest.raises(ConfigError, match="the loss uses a parameter of shape"):
        threaded([words, block()], LAYOUTS[0], loss=lambda x, y: next_word(x @ words.weight.T, y)).train(1)


def test_a_lost_rank_recovers_its_tied_weights() -> None:
    layers = models()["one block four times"]
    whole, broken = (threaded(layers, {"stages": 2}, keep_every=1) for _ in range(2))
    whole.train(STEPS)
    broken.train(STEPS, ["rank=1,step=3,at=backward"])
    assert broken.dead == {1}
    broken.recover()
    broken.train(STEPS)
    assert broken.losses == whole.losses


# ---- finding and building ties ----------------------------------------------------------------------------------


def test_overlapping_names_of_a_parameter_merge_into_one_tie() -> None:
    pairs = [[(3, "w"), (1, "w")], [(2, "b"), (0, "b")], [(1, "w"), (7, "w")], [(5, "x"), (7, "w")], [(9, "y")]]
    assert [tie.names for tie in join_ties(pairs)] == [["0.b", "2.b"], ["1.w", "3.w", "5.x", "7.w"]]
    layers = models()["a weight in five layers, twice in the last"]
    names = [["0.weight", "1.weight", "2.weight", "3.weight", "4.weight"]]
    assert [tie.names for tie in find_ties(layers, {})] == names


def test_tied_weights_on_one_rank_share_memory_and_optimizer_state() -> None:
    engine = threaded(models()["one block four times"], {"stages": 1}).engines[0]
    assert engine.state.optimizer is not None
    assert len(engine.state.parameters) == 1 + 4 * 4 + 1
    assert len(engine.state.optimizer.param_groups[0]["params"]) == 1 + 4
    assert len({parameter.data_ptr() for parameter in engine.state.parameters.values()}) == 1 + 4


def test_invalid_ties_are_rejected_with_a_message() -> None:
    one = block()
    with pytest.raises(ConfigError, match="layer 2 shares weights with layer 0, and the function of layer 2"):
        threaded([lambda: one, block(), lambda: one], {"stages": 1})  # type: ignore[list-item]
    declared = nn.Linear(DIM, DIM)
    declared.holdfast_ties = {"weight": (0, "wight")}  # type: ignore[assignment]
    with pytest.raises(ConfigError, match=r"1\.weight is tied to 0\.wight, and there is no such parameter"):
        threaded([block(), declared], {"stages": 1})
    declared.holdfast_ties = {"weight": (0, "0.weight")}  # type: ignore[assignment]
    with pytest.raises(ConfigError, match=r"1\.weight is tied to 0\.0\.weight, which has a different shape or dtype"):
        threaded([block(), declared], {"stages": 1})
    declared.holdfast_ties = {"weight": (0, "1.weight")}  # type: ignore[assignment]
    frozen(declared)
    with pytest.raises(
        ConfigError, match=r"0\.1\.weight and 1\.weight are one parameter, but requires_grad is set for"
    ):
        threaded([block(), declared], {"stages": 1})


def test_a_layer_function_that_returns_a_weight_shared_with_another_rank_is_rejected() -> None:
    @functools.cache
    def words() -> nn.Embedding:
        return nn.Embedding(WORDS, DIM)

    old = nn.Embedding(WORDS, DIM)
    model = nn.ModuleDict({"words": old, "block": block(), "head": Head(old)})
    tied: list[list[Any]] = [
        [lambda: model["words"], block, lambda: model["head"]],
        [old, block, lambda: Head(old)],
        [words, block, lambda: Head(words())],
    ]
    for layers in tied:
        before = {id(parameter) for parameter in living(nn.Parameter)}
        with pytest.raises(ConfigError, match="layer 2 shares weights with layer 0, and the function of la"):
            reject_hidden_ties(layers, {2: layers[2]()}, before, 0)
    made: list[nn.Module] = []

    def kept() -> nn.Module:
        made.append(block())
        return made[-1]

    fine: list[Any] = [lambda: model["words"], kept, lambda: model["block"], nn.Tanh]
    for layer in range(len(fine)):
        before = {id(parameter) for parameter in living(nn.Parameter)}
        reject_hidden_ties(fine, {layer: fine[layer]()}, before, 0)
    assert len(made) == 3, "made for its own rank, and for two that have parts of a model; never twice for one"


def test_a_weight_that_was_tied_is_tied_for_the_next_trainer_too() -> None:
    """The first Trainer gave each layer its own Parameter, but the script's modules are still tied."""
    modules = [nn.Linear(4, 4, bias=False), nn.Linear(4, 4), nn.Linear(4, 4, bias=False)]
    modules[2].weight = modules[0].weight
    before = find_ties(modules, dict(enumerate(modules)))
    separate(modules, dict(enumerate(modules)))
    assert modules[2].weight is not modules[0].weight
    assert find_ties(modules, dict(enumerate(modules))) == before != ()


class Seeded(list[nn.Module]):
    """Layers that each process builds with its own seed: `torch.manual_seed(1337 + rank)`."""

    ranks = 0

    def __deepcopy__(self, memo: Any) -> list[nn.Module]:
        torch.manual_seed(1337 + Seeded.ranks)
        Seeded.ranks += 1
        words = nn.Embedding(WORDS, DIM)
        return [words, Mixed(words), block(), nn.Sequential(nn.Linear(DIM, DIM), nn.BatchNorm1d(5)), Head(words)]


def test_the_job_starts_from_the_weights_of_rank_0_however_each_rank_seeded_its_own() -> None:
    runs = []
    for layout in (LAYOUTS[0], LAYOUTS[4]):
        Seeded.ranks = 0
        ranks = threaded(Seeded(), layout)
        weights = ranks.weights()
        ranks.train(2)
        hosted = [(layer, module) for engine in ranks.engines for layer, module in engine.state.modules.items()]
        tied = [module.get_parameter("weight") for layer, module in hosted if layer in (0, 1, 4)]
        assert all(torch.equal(weight, tied[0]) for weight in tied), layout
        runs.append((weights, ranks.losses))
    (weights, losses), (expected, alone) = runs
    assert losses == alone
    assert all(torch.equal(weights[name], value) for name, value in expected.items())


class Annealed(nn.Module):
    """Counts its training calls, and exposes the count through get_extra_state()."""

    def __init__(self) -> None:
        super().__init__()
        self.linear, self.calls = nn.Linear(DIM, DIM), 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.calls += 1
        return self.linear(x) * 0.9**self.calls

    def get_extra_state(self) -> dict[str, int]:
        return {"calls": self.calls}

    def set_extra_state(self, state: dict[str, int]) -> None:
        self.calls = state["calls"]


@pytest.mark.parametrize("lost", [0, 1])
def test_a_modules_extra_state_is_restored(lost: int) -> None:
    """Checks both the lost rank and the survivor that repeats the interrupted step."""
    layers = [nn.Embedding(WORDS, DIM), block(), Annealed(), nn.Linear(DIM, WORDS)]
    whole, broken = (threaded(layers, {"stages": 2}, keep_every=1) for _ in range(2))
    whole.train(STEPS)
    broken.train(STEPS, [f"rank={lost},step=3,at=backward"])
    broken.recover()
    broken.train(STEPS)
    assert broken.losses == whole.losses


class Warmup:
    def __init__(self) -> None:
        self.calls = 0
        self.jitter = random.Random(0)

    def __call__(self) -> float:
        self.calls += 1
        return self.calls / 100 + self.jitter.random()


class Centered(nn.Module):
    """Keeps counts, a running mean and recent values in plain attributes."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(DIM, DIM)
        self.calls = 0
        self.mean = None
        self.total = torch.zeros(())
        self.queue: deque[torch.Tensor] = deque(maxlen=6)
        self.ring = [0.0] * 7
        self.counts = {"rows": 0}

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        mean = x.detach().mean((0, 1))
        self.calls += 1
        self.mean = mean if self.mean is None else 0.9 * self.mean + 0.1 * mean
        self.total.add_(mean.sum())
        self.queue.append(mean)
        self.ring[self.calls % 7] = mean.sum().item()
        self.counts["rows"] += len(x)
        recent = (sum(self.queue) + sum(self.ring)) / self.counts["rows"]
        return self.linear(x - self.mean + self.total / 100 + recent) * 0.99**self.calls


class Noisy(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.noise = torch.Generator().manual_seed(0)
        self.warmup = Warmup()
        self.stats = SimpleNamespace(rows=0)
        self.largest = 0.0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.stats.rows += len(x)
        self.largest = max(self.largest, x.max().item())
        return x / self.largest + self.warmup() * torch.randn(DIM, generator=self.noise) / self.stats.rows


class SlowingDown(torch.optim.SGD):
    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.1)
        self.rates = [0.1] * 1000
        self.recent: deque[float] = deque(maxlen=2)

    def step(self) -> None:
        self.recent.append(self.rates[-1])
        self.rates.append(sum(self.recent) / 3)
        self.param_groups[0]["lr"] = self.rates[-1]
        super().step()


@pytest.mark.parametrize("lost", [0, 1])
def test_what_layers_and_optimizers_accumulate_in_attributes_is_restored(
    lost: int, caplog: pytest.LogCaptureFixture
) -> None:
    layers = [nn.Embedding(WORDS, DIM), block(), Centered(), Noisy(), nn.Linear(DIM, WORDS)]
    whole, broken = (threaded(layers, {"stages": 2}, keep_every=1, optimizer=SlowingDown) for _ in range(2))
    whole.train(9)
    broken.train(9, [f"rank={lost},step=6,at=backward"])
    broken.recover()
    broken.train(9)
    assert broken.losses == whole.losses
    assert not caplog.records
    assert not any(restored.lost for restored in broken.restored.values())


def test_neither_a_log_nor_a_cache_is_a_layers_state() -> None:
    class Logging(nn.Module):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            self.means.append(x.mean().item())
            if len(x) not in self.masks:
                self.masks[len(x)] = torch.full([len(x)], -math.inf)
            return x + self.masks[len(x)]

    assert not attributes.has_extra_state(Logging())


def test_the_layers_of_an_installed_package_accumulate_too() -> None:
    installed = type("Installed", (nn.Module,), {"forward": Centered.forward, "__module__": "numpy"})
    assert attributes.has_extra_state(installed())


def test_recomputing_activations_changes_no_state() -> None:
    layers = [nn.Embedding(WORDS, DIM), nn.Sequential(Centered(), Noisy(), nn.BatchNorm1d(5)), nn.Linear(DIM, WORDS)]
    stored, recomputed = (threaded(layers, {}, checkpoint_activations=wanted) for wanted in (False, True))
    stored.train(2)
    recomputed.train(2)
    assert_equal(recomputed, stored)


def test_a_post_accumulate_hook_sees_every_use_of_a_tied_weight() -> None:
    ranks = threaded(models()["a weight in three layers"], {}, optimizer=lambda p: torch.optim.SGD(p, lr=0.1))
    (engine,) = ranks.engines
    weight = engine.state.weights[0, "weight"]
    before = weight.detach().clone()

    def mask(parameter: torch.Tensor) -> None:
        parameter.grad[:5] = 0

    weight.register_post_accumulate_grad_hook(mask)
    engine.adjustments.record_for(1)
    ranks.train(1)
    assert (weight == before).all(1).tolist() == [True] * 5 + [False] * (WORDS - 5)


@pytest.mark.parametrize("layout", [{}, {"stages": 1, "replicas": 2, "zero": 1}])
def test_assigning_a_weights_data_equals_writing_to_it(layout: dict[str, Any]) -> None:
    written, assigned = (threaded(models()["a weight in three layers"], layout) for _ in range(2))
    for step in (1, 2, 3):
        for ranks in (written, assigned):
            ranks.train(step)
        for engine in written.engines:
            engine.state.weights[0, "weight"].data.mul_(0.5)
        for engine in assigned.engines:
            engine.state.weights[0, "weight"].data = engine.state.weights[0, "weight"].data * 0.5
    assert assigned.losses == written.losses


class Scaling(torch.optim.SGD):
    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.1)
        self.scales: list[float] = []
        self.rates: list[float] = []


def test_an_optimizers_number_for_each_weight_does_not_move_to_other_weights() -> None:
    layers = [nn.Embedding(WORDS, DIM), block(), nn.Linear(DIM, WORDS)]
    ranks = threaded(layers, {"stages": 2}, keep_every=1, optimizer=Scaling)
    first, last = (engine.state for engine in ranks.engines)
    first.optimizer.scales = [0.5] * len(first.parameters)
    first.optimizer.rates = [0.1] * 50
    counters = first.metadata()["counters"]
    for state in (first, last):
        state._load_counters(counters)
    assert first.optimizer.scales == [0.5] * len(first.parameters)
    assert (last.optimizer.scales, last.optimizer.rates) == ([], [0.1] * 50)
    ranks.train(3, ["rank=0,step=2,at=backward"])
    with pytest.raises(JobFailed, match="the optimizer's list scales for this layout"):
        ranks.recover()


def test_a_restore_leaves_the_attributes_that_training_has_not_changed() -> None:
    class Scaled(nn.Linear):
        def configure(self, scale: float) -> None:
            self.bias.data.zero_()
            self.scale = scale
            self.table = torch.full([2], scale)
            self.calls = 0

    layers = [Scaled(2, 2), Scaled(2, 2)]
    for layer, scale in zip(layers, (1.0, 0.5), strict=True):
        layer.configure(scale)
        assert attributes.has_extra_state(layer)
    trained, resumed = layers
    trained.calls += 3
    attributes.load_extra_state(resumed, attributes.extra_state_of(trained))
    assert (resumed.calls, resumed.scale, resumed.table.tolist()) == (3, 0.5, [0.5, 0.5])


def test_a_layer_that_only_initializes_its_weights_has_no_extra_state() -> None:
    class Initialized(nn.Linear):
        def reset_parameters(self) -> None:
            nn.init.xavier_uniform_(self.weight)
            self.bias.data.zero_()

    assert not attributes.has_extra_state(Initialized(2, 2))


class Counting(nn.Module):
    """Counts its calls where no snapshot looks. Its other attributes must not be flagged."""

    def __init__(self, where: str) -> None:
        super().__init__()
        self.linear, self.where, self.calls, self.longest = nn.Linear(DIM, DIM), where, 0, 0
        self.register_buffer("seen", torch.zeros(1), persistent=False)
        self.register_buffer("table", torch.zeros(1, dtype=torch.float8_e4m3fn), persistent=False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.last, self.longest = x, max(self.longest, x.shape[1])
        if self.where == "attribute":
            vars(self)["calls"] += 1
        elif self.where == "buffer":
            self.seen += 1
        else:
            self.seen = self.seen + (self.where == "buffer, replaced")
        return self.linear(x) * 0.9 ** (self.calls + self.seen.item())


def test_a_buffer_that_no_snapshot_has_stops_a_recovery() -> None:
    ranks = threaded([nn.Embedding(WORDS, DIM), Counting("buffer"), nn.Linear(DIM, WORDS)], {"stages": 2}, keep_every=1)
    ranks.train(9, ["rank=0,step=7,at=backward"])
    with pytest.raises(JobFailed, match="stopped instead of continuing inexactly from step 6: no snapshot includes"):
        ranks.recover()


@pytest.mark.parametrize("where", ["attribute", "buffer", "buffer, replaced", "nowhere"])
def test_a_recovery_is_not_reported_as_exact_if_a_layer_has_untracked_state(
    where: str, caplog: pytest.LogCaptureFixture
) -> None:
    named = {"attribute": "layer 1: calls of 0 (Counting)", "buffer": "layer 1: seen of 0 (Counting)"}.get(
        where.partition(",")[0]
    )
    layers = [nn.Embedding(WORDS, DIM), nn.Sequential(Counting(where)), block(), nn.Linear(DIM, WORDS)]
    ranks = threaded(layers, {"stages": 2}, keep_every=1)
    ranks.train(5)
    assert [record.message.partition(": changed by training")[0] for record in caplog.records] == [named] * bool(named)
    ranks.train(9, ["rank=0,step=7,at=backward"])
    if "buffer" in where:
        ranks.allow_inexact("all")
    ranks.recover()
    assert [engine.lossy.since for engine in ranks.engines] == ([7, 7] if "buffer" in where else [0, 0])
    assert (named in ranks.restored[0].lost) == (where == "attribute")
    assert ranks.engines[0].outside.names == ([named] if named else [])


def test_sparse_gradients_are_refused_in_one_line() -> None:
    with pytest.raises(ConfigError, match=r"layer 0 \(Embedding\) has an embedding with sparse=True"):
        threaded([nn.Embedding(WORDS, DIM, sparse=True), nn.Linear(DIM, WORDS)], LAYOUTS[0])


def test_scanning_for_live_instances_does_not_disturb_other_threads() -> None:
    failed, stop = [], threading.Event()

    def build() -> None:
        try:
            while not stop.is_set():
                tuple(str(number) for number in range(300))
        except SystemError as error:
            failed.append(error)

    thread = threading.Thread(target=build)
    thread.start()
    module = nn.Sequential(nn.Linear(2, 2), Head(nn.Embedding(WORDS, DIM)))
    for _ in range(10):
        assert {id(part) for part in module.modules()} <= {id(part) for part in living(nn.Module)}
        assert {id(part) for part in module.parameters()} <= {id(part) for part in living(nn.Parameter)}
    stop.set()
    thread.join()
    assert failed == []
