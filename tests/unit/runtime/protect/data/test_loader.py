"""A user's loader resumes at exactly the next batch, with the same random numbers."""

import functools
import itertools
import json
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import multiprocessing
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from holdfast.ckpt.memory import metadata
from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.device import rng
from holdfast.runtime.protect.data.epoch_loader import Epochs
from holdfast.runtime.protect.data.loader import Batches

pytestmark = pytest.mark.job

CPU = torch.device("cpu")
SAMPLES, SIZE, STEPS = 10, 3, 11


class Images(Dataset[Any]):
    """Sample i is i plus a draw from each generator. Counts how often each sample is loaded, also in workers."""

    def __init__(self, length: int = SAMPLES) -> None:
        counts = torch.zeros(length, dtype=torch.int64).share_memory_()
        self.counts = lambda: counts  # As an attribute, it would be a cache that a restart fills again.
        self.epoch = 0

    @property
    def loaded(self) -> torch.Tensor:
        return self.counts()

    def __len__(self) -> int:
        return len(self.loaded)

    def __getitem__(self, index: int) -> torch.Tensor:
        self.loaded[index] += 1
        return torch.tensor([index, self.epoch, *draw()], dtype=torch.float64)

    def set_epoch(self, epoch: int) -> None:
        self.epoch = epoch


class Plain(Images):
    """Without augmentation."""

    def __getitem__(self, index: int) -> torch.Tensor:
        return torch.tensor(index)


class Shuffled:
    """A custom sampler that draws lazily from the global generators."""

    def __iter__(self) -> Iterator[int]:
        left = list(range(SAMPLES))
        while left:
            yield left.pop(random.choice([np.random.randint(len(left)), int(torch.randint(len(left), ()))]))

    def __len__(self) -> int:
        return SAMPLES


class Secretive:
    """A custom sampler with a private generator and no set_epoch()."""

    def __init__(self) -> None:
        self._random = random.Random(3)

    def __iter__(self) -> Iterator[int]:
        return iter(self._random.sample(range(SAMPLES), SAMPLES))


class Buckets:
    """A user's batch sampler."""

    def __iter__(self) -> Iterator[list[int]]:
        order = torch.randperm(SAMPLES).tolist()
        yield from (order[:1], order[1:5], order[5:])


def draw() -> tuple[float, float, float]:
    return random.random(), float(np.random.random()), float(torch.rand(()))


def seeded(value: int) -> torch.Generator:
    return torch.Generator().manual_seed(value)


def train(batches: Batches, steps: int) -> list[Any]:
    """Each step's batch and epoch, and the training loop's own random draws."""
    return [(next(batches), batches.epoch, draw()) for _ in range(steps)]


def kept(state: Any) -> Any:
    """The state after a round trip through a snapshot."""
    coded, tensors = metadata.encode(state, is_tensor=lambda value: isinstance(value, torch.Tensor))
    return metadata.decode(json.loads(json.dumps(coded)), [tensor.clone() for _, tensor in tensors])


def same(one: Any, other: Any) -> bool:
    if isinstance(one, torch.Tensor):
        return torch.equal(one, other)
    if isinstance(one, (list, tuple)):
        return len(one) == len(other) and all(map(same, one, other))
    return bool(one == other)


def resumed(make: Callable[[], Any], after: int, steps: int = STEPS) -> tuple[list[Any], list[Any], Any]:
    """The results after a step of an uninterrupted run and of a run that resumes there, and the latter's loader."""
    rng.seed(CPU, 1)
    unbroken = Batches(make())
    train(unbroken, after)
    state, generators = kept(unbroken.state_dict()), kept(rng.capture(CPU))
    expected = train(unbroken, steps - after)
    unbroken.close()
    rng.seed(CPU, 2)  # Stands for the script's setup code.
    loader = make()
    again = Batches(loader)
    again.load_state_dict(state)
    rng.restore(generators, CPU)
    found = train(again, steps - after)
    again.close()
    return expected, found, loader


SAMPLERS: dict[str, Callable[[Images], dict[str, Any]]] = {
    "in order": lambda data: {"batch_size": SIZE},
    "without the short one": lambda data: {"batch_size": SIZE, "drop_last": True},
    "shuffled": lambda data: {"batch_size": SIZE, "shuffle": True},
    "shuffled by a generator": lambda data: {"batch_size": SIZE, "shuffle": True, "generator": seeded(7)},
    "sampler with a generator": lambda data: {"batch_size": SIZE, "sampler": RandomSampler(data, generator=seeded(7))},
    "with replacement": lambda data: {"batch_size": SIZE, "sampler": RandomSampler(data, True, 2 * SAMPLES)},
    "weighted": lambda data: {"batch_size": SIZE, "sampler": WeightedRandomSampler([1.0] * SAMPLES, SAMPLES)},
    "distributed": lambda data: {"batch_size": 2, "sampler": DistributedSampler(data, 2, 1)},
    "a user's": lambda data: {"batch_size": SIZE, "sampler": Shuffled()},
    "a user's that goes on": lambda data: {"batch_size": SIZE, "sampler": Secretive()},
    "batches of torch's": lambda data: {"batch_sampler": BatchSampler(SequentialSampler(data), 4, False)},
    "batches of a user's": lambda data: {"batch_sampler": Buckets()},
    "samples": lambda data: {"batch_size": None, "shuffle": True},
}


@pytest.mark.parametrize("name", SAMPLERS)
@pytest.mark.parametrize("after", [2, 4, 9], ids=lambda n: f"after {n}")
def test_a_loader_resumes_with_the_next_batch_and_the_same_random_numbers(name: str, after: int) -> None:
    expected, found, _ = resumed(lambda: DataLoader(data := Images(), **SAMPLERS[name](data)), after)
    assert same(expected, found)


def begin_worker(worker: int) -> None:
    np.random.seed(worker)


def stack(samples: list[torch.Tensor]) -> torch.Tensor:
    return torch.cat([torch.stack(samples).flatten(), torch.rand(1, dtype=torch.float64)])


@pytest.mark.filterwarnings("ignore:'pin_memory' argument is set as true but no accelerator")
@pytest.mark.parametrize("name", ["shuffled", "a user's", "a user's that goes on"])
@pytest.mark.parametrize(
    "options",
    [
        {"persistent_workers": True, "prefetch_factor": 3, "pin_memory": True},
        {"worker_init_fn": begin_worker, "collate_fn": stack},
    ],
    ids=["they stay", "anew each epoch"],
)
def test_a_loader_with_workers_resumes_with_the_next_batch(name: str, options: dict[str, Any]) -> None:
    def make() -> DataLoader[Any]:
        return DataLoader(data := Images(), num_workers=2, **SAMPLERS[name](data), **options)

    for after in (2, 4, 9):
        expected, found, _ = resumed(make, after)
        assert same(expected, found), after


@pytest.mark.parametrize("workers", [0, 2])
def test_earlier_samples_are_not_loaded_again(workers: int) -> None:
    def make() -> DataLoader[Any]:
        return DataLoader(Images(), batch_size=SIZE, num_workers=workers)

    _, found, loader = resumed(make, 2, steps=4)
    assert [batch[:, 0].tolist() for batch, _, _ in found] == [[6, 7, 8], [9]]
    assert loader.dataset.loaded.tolist() == [0] * 6 + [1] * 4


@pytest.mark.parametrize("name", ["in order", "shuffled", "shuffled by a generator", "with replacement", "distributed"])
@pytest.mark.parametrize("workers", [0, 2])
def test_batches_and_random_numbers_are_the_same_as_without_holdfast(name: str, workers: int) -> None:
    def make() -> DataLoader[Any]:
        return DataLoader(data := Plain(), num_workers=workers, **SAMPLERS[name](data))

    rng.seed(CPU, 1)
    loader, plain = make(), []
    for epoch in range(3):
        if isinstance(loader.sampler, DistributedSampler):
            loader.sampler.set_epoch(epoch)
        plain += [(batch, epoch, draw()) for batch in loader]
    rng.seed(CPU, 1)
    assert same(train(Batches(make()), len(plain)), plain)


def test_random_augmentation_without_workers_is_the_same_as_without_holdfast() -> None:
    rng.seed(CPU, 1)
    plain = [(batch, 0, draw()) for batch in DataLoader(Images(), batch_size=SIZE, shuffle=True)]
    rng.seed(CPU, 1)
    assert same(train(Batches(DataLoader(Images(), batch_size=SIZE, shuffle=True)), len(plain)), plain)


@pytest.mark.parametrize("workers", [0, 2])
def test_set_epoch_is_called_on_sampler_and_dataset(workers: int) -> None:
    data = Images()
    sampler = DistributedSampler(data, 2, 1)
    found = train(Batches(DataLoader(data, batch_size=5, sampler=sampler, num_workers=workers)), 3)
    assert [(batch[:, 1].unique().tolist(), epoch) for batch, epoch, _ in found] == [([0], 0), ([1], 1), ([2], 2)]
    assert sampler.epoch == 2


def order(loader: DataLoader[Any], *seeds: int) -> list[int]:
    """The first epoch's order on a rank with these seeds for Python, numpy and torch."""
    rng.seed(CPU, (seeds[0], seeds[1], seeds[2]))
    return [int(index) for batch, _, _ in train(Batches(loader), 4) for index in batch]


def test_ranks_shuffle_alike_only_if_their_generators_are_seeded_alike() -> None:
    def shuffled(**options: Any) -> DataLoader[Any]:
        return DataLoader(Plain(), batch_size=SIZE, **options)

    assert order(shuffled(shuffle=True), 1, 1, 1) != order(shuffled(shuffle=True), 1, 1, 2)
    common = [order(shuffled(shuffle=True, generator=seeded(5)), 1, 1, rank) for rank in range(2)]
    assert common[0] == common[1]

    class ByPython(Shuffled):
        def __iter__(self) -> Iterator[int]:
            return iter(random.sample(range(SAMPLES), SAMPLES))

    first, alike, apart = (order(shuffled(sampler=ByPython()), *seeds) for seeds in ((1, 2, 3), (1, 4, 5), (2, 2, 3)))
    assert first == alike != apart


# ---- streams ----------------------------------------------------------------------------------------------


class Stream(IterableDataset[Any]):
    """Counts, with random numbers."""

    def __init__(self, length: int = SAMPLES) -> None:
        self.length = length
        self.read = 0

    def __iter__(self) -> Iterator[Any]:
        for index in range(self.length):
            self.read += 1
            yield torch.tensor([index, *draw()], dtype=torch.float64)


class Told(Stream):
    """A stream with a state_dict()."""

    def __init__(self, length: int = SAMPLES) -> None:
        super().__init__(length)
        self.state = {"next": 0}  # This is also its state at the end of an epoch.

    def __iter__(self) -> Iterator[Any]:
        while self.state["next"] < self.length:
            self.read += 1
            self.state["next"] += 1
            yield torch.tensor([self.state["next"], *draw()], dtype=torch.float64)
        self.state["next"] = 0

    def state_dict(self) -> dict[str, int]:
        return self.state

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.state = state


class Own(DataLoader[Any]):
    """A subclass with its own iteration. Like Accelerate's loader, it always reads one batch ahead."""

    def __iter__(self) -> Any:
        batches = super().__iter__()
        ahead = next(batches)
        for batch in batches:
            yield ahead
            ahead = batch
        yield ahead, "last"


@pytest.mark.parametrize("after", [2, 4, 9], ids=lambda n: f"after {n}")
@pytest.mark.parametrize(
    "make",
    [
        lambda: DataLoader(Stream(), batch_size=SIZE),
        lambda: DataLoader(Told(), batch_size=SIZE),
        lambda: Own(Images(), batch_size=SIZE, shuffle=True),
        lambda: Own(Images(), batch_size=SIZE, shuffle=True, generator=seeded(4)),
        lambda: Told(4),
        lambda: Stream(4),
        lambda: [torch.tensor(i) for i in range(4)],
    ],
    ids=["stream", "stream with state", "subclass", "subclass with generator", "state", "iterable", "list"],
)
def test_a_loader_without_indices_resumes(make: Callable[[], Any], after: int) -> None:
    expected, found, _ = resumed(make, after)
    assert same(expected, found)


def test_a_stream_is_read_again_with_workers() -> None:
    for after in (2, 9):
        expected, found, _ = resumed(lambda: DataLoader(Stream(), batch_size=SIZE, num_workers=2), after)
        assert same(expected, found)


def test_a_stream_with_a_state_dict_reads_only_the_last_batch_again() -> None:
    _, _, loader = resumed(lambda: DataLoader(Told(), batch_size=SIZE), 2, steps=4)
    assert loader.dataset.read == SIZE + 4
    assert Batches(loader).exact == ""


def test_a_loader_that_may_yield_different_data_after_a_restart_is_reported() -> None:
    assert Batches([1]).exact == Batches(range(2)).exact == Batches(DataLoader(Images(), shuffle=True)).exact == ""
    assert "Stream" in Batches(Stream()).exact
    assert "DataLoader" in Batches(DataLoader(Told(), num_workers=1)).exact
    data = Images()
    data.noise = np.random.default_rng(0)  # type: ignore[attr-defined]
    assert "Images.noise" in doubt_of_an_earlier_position(DataLoader(torch.utils.data.Subset(data, [0])))


def doubt_of_an_earlier_position(loader: DataLoader[Any]) -> str:
    """Earlier releases stored no attributes. With them, there is no doubt."""
    batches = Batches(loader)
    position = batches.state_dict()
    batches.load_state_dict(position)
    assert batches.exact == ""
    batches.load_state_dict({key: value for key, value in position.items() if key not in ("path", "drawn")})
    return batches.exact


# ---- errors -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "loader",
    [5, [], DataLoader([]), DataLoader(Plain(2), batch_size=3, drop_last=True)],
    ids=lambda x: type(x).__name__,
)
def test_an_empty_loader_is_refused_at_once(loader: Any) -> None:
    with pytest.raises(ConfigError) as refused:
        Batches(loader)
    assert "\n" not in str(refused.value)


def test_an_exhausted_iterator_is_refused_in_the_next_epoch() -> None:
    batches = Batches(iter([1, 2]))
    assert [next(batches), next(batches)] == [1, 2]
    with pytest.raises(ConfigError, match="epoch 1"):
        next(batches)


def test_a_batch_that_could_not_be_read_is_tried_again() -> None:
    class Failing(Plain):
        def __getitem__(self, index: int) -> torch.Tensor:
            self.loaded[index] += 1
            if index == 4 and self.loaded[4] == 1:
                raise OSError("gone for a moment")
            return torch.tensor(index)

    batches = Batches(DataLoader(Failing(), batch_size=SIZE))
    next(batches)
    with pytest.raises(OSError, match="for a moment"):
        next(batches)
    assert next(batches).tolist() == [3, 4, 5]


def test_close_stops_the_workers() -> None:
    before = set(multiprocessing.active_children())
    batches = Batches(DataLoader(Plain(), num_workers=2, persistent_workers=True))
    next(batches)
    workers = set(multiprocessing.active_children()) - before
    assert len(workers) == 2
    batches.close()
    assert not workers & set(multiprocessing.active_children())


class Endless(Told):
    """Its position continues across epochs."""

    def __iter__(self) -> Iterator[Any]:
        first = self.state["next"] - self.state["next"] % self.length
        while self.state["next"] < first + self.length:
            self.state["next"] += 1
            yield self.state["next"]


class Rewinds(Told):
    """Its position is set at the next read: to the loaded one, or else to 0."""

    loaded = 0

    def __iter__(self) -> Iterator[Any]:
        self.state["next"], self.loaded = self.loaded, 0
        while self.state["next"] < self.length:
            self.state["next"] += 1
            yield self.state["next"]

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.loaded = state["next"]


def frameworks_loop(dataset: Any, state: Any = None, ahead: int = 1) -> tuple[list[int], list[Any], str]:
    """The samples, the state before each, and the doubt. A step is committed once the next batch has been read."""
    epochs, samples, states = Epochs(DataLoader(dataset), lambda: None), [], []
    if state is not None:
        epochs.load_state_dict(state)
    for epoch in range(epochs.epoch, 3):
        epochs.begin(epoch)
        given = iter(epochs.loader)
        while batches := list(itertools.islice(given, ahead)):
            for batch in batches:
                states.append(kept(epochs.state_dict()))
                samples.append(batch.item())
                epochs.used += 1
    return samples, states, epochs.exact


@pytest.mark.parametrize("ahead", [1, 2])
@pytest.mark.parametrize(("kind", "expected"), [(Endless, [*range(1, 10)]), (Rewinds, [1, 2, 3] * 3)])
def test_a_frameworks_loop_resumes_from_the_loaders_state(kind: type, expected: list[int], ahead: int) -> None:
    samples, states, _ = frameworks_loop(kind(3), ahead=ahead)
    assert samples == expected
    for after, state in enumerate(states):
        assert frameworks_loop(kind(3), state, ahead)[::2] == (expected[after:], "")


def test_an_unstorable_loader_state_is_reported_and_does_not_stop_a_frameworks_loop() -> None:
    dataset: Any = Endless(3)
    dataset.state["seen"] = {1}
    assert "was not saved" in frameworks_loop(Endless(3), frameworks_loop(dataset)[1][4])[2]


class Collator:
    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)

    def __call__(self, samples: Any) -> Any:
        return samples


class Strict:
    __slots__ = ()

    def __getattr__(self, name: str) -> Any:
        raise KeyError(name)


GIVEN = torch.Generator()


@pytest.mark.parametrize(
    ("attributes", "collator", "named"),
    [
        ({"transform": Collator(steps=[Collator(own=random.Random())])}, None, "Collator.own"),
        ({}, Collator(own=np.random.default_rng()).__call__, "Collator.own"),
        ({}, functools.partial(stack, own=random.Random()), "partial.keywords['own']"),
        ({}, Collator(seed=0, generator=None), "Collator.generator"),
        ({"kept": (torch.default_generator, GIVEN, np.random)}, Collator(seed=None, generator=None), ""),
        ({"config": Collator(seed=3, generator=None), "odd": Strict()}, None, ""),
    ],
)
def test_a_generator_of_a_transform_or_a_collator_is_named_if_the_position_lacks_it(
    attributes: dict[str, Any], collator: Any, named: str
) -> None:
    samples = TensorDataset(torch.ones(4))
    vars(samples).update(attributes, itself=samples)
    told = doubt_of_an_earlier_position(DataLoader(samples, shuffle=True, generator=GIVEN, collate_fn=collator))
    assert told.partition(" is a random generator")[0] == named


class Positioned(IterableDataset[int]):
    """A stream that continues where it was last read."""

    position = 0

    def __iter__(self) -> Iterator[int]:
        while True:
            self.position += 1
            yield self.position

    def state_dict(self) -> dict[str, int]:
        return {"position": self.position}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self.position = state["position"]


class Rotating:
    """A sampler whose order depends on how often it has been read."""

    def __init__(self) -> None:
        self.reads = 0

    def __iter__(self) -> Iterator[int]:
        self.reads += 1
        return iter([(index + self.reads) % SAMPLES for index in range(SAMPLES)])

    def set_epoch(self, epoch: int) -> None:
        pass


def test_a_sampler_that_counts_its_reads_goes_back_to_any_batch() -> None:
    batches = Batches(DataLoader(Plain(), sampler=Rotating()))
    steps = [(batches.state_dict(), next(batches)) for _ in range(SAMPLES + 2)]
    for number in (SAMPLES + 1, 1, 0):
        batches.load_state_dict(steps[number][0])
        assert next(batches) == steps[number][1]


def test_a_loader_with_its_own_state_goes_back_to_any_batch_but_refuses_its_start() -> None:
    batches = Batches(DataLoader(Positioned()))
    start = batches.state_dict()
    next(batches)
    later, expected = batches.state_dict(), [next(batches) for _ in range(2)]
    batches.load_state_dict(later)
    assert [next(batches) for _ in range(2)] == expected
    with pytest.raises(ConfigError, match="cannot go back to its start"):
        batches.load_state_dict(start)


class Repeated:
    def __init__(self, sampler):
        self.sampler = sampler

    def __iter__(self):
        while True:
            yield from self.sampler


class OneIterator(DataLoader):
    """Keeps its workers by never ending their iterator."""

    def __init__(self, *, is_lazy, **options):
        super().__init__(Images(), SIZE, generator=torch.Generator().manual_seed(0), **options)
        vars(self)["batch_sampler"] = Repeated(self.batch_sampler)
        self.running = None if is_lazy else super().__iter__()

    def __len__(self):
        return len(self.batch_sampler.sampler)

    def __iter__(self):
        if self.running is None:
            self.running = super().__iter__()
        yield from itertools.islice(self.running, len(self))


@pytest.mark.parametrize(("is_lazy", "is_distributed"), [(True, False), (False, True), (False, False)])
def test_the_workers_of_an_endless_loader_continue_in_a_later_epoch(is_lazy, is_distributed):
    def make():
        order = {"sampler": DistributedSampler(range(SAMPLES), 1, 0)} if is_distributed else {"shuffle": True}
        return OneIterator(is_lazy=is_lazy, num_workers=1, **order)

    expected, actual, _ = resumed(make, 9, 18)
    assert same(actual, expected)


class WithState(DataLoader):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


@pytest.mark.parametrize(
    ("make", "named"),
    [
        (lambda: OneIterator(is_lazy=True), "OneIterator cuts its epochs"),
        (lambda: WithState(Plain(), sampler=Shuffled()), "Shuffled has no state_dict"),
        (lambda: WithState(Plain()), ""),
        (lambda: DataLoader(Plain(), sampler=Shuffled()), ""),
        (lambda: iter([1, 2]), ""),
    ],
)
def test_a_loader_that_cannot_resume_exactly_is_named_after_its_first_batch(make, named):
    batches = Batches(make())
    next(batches)
    assert named in batches.warning()
    assert bool(named) == bool(batches.warning())
