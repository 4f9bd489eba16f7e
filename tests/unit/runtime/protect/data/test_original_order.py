"""A protected loop gets the batches and random numbers of the original, and a restart at any step changes neither."""

import itertools
import json
import random
from collections import deque
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, RandomSampler, get_worker_info

from holdfast.ckpt.memory import metadata
from holdfast.proto.errors import ConfigError
from holdfast.runtime.base.device import rng
from holdfast.runtime.protect.data import rng_log as draws
from holdfast.runtime.protect.data import worker_seeds as workers
from holdfast.runtime.protect.data.epoch_loader import Epochs
from holdfast.runtime.protect.data.loader import END, Batches
from holdfast.runtime.protect.state import differences

CPU = torch.device("cpu")
pytestmark = [pytest.mark.job, pytest.mark.filterwarnings("ignore:This DataLoader will create")]


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.setattr(differences, "_reported", set())
    monkeypatch.setattr(differences, "_new", [])
    monkeypatch.setattr(workers, "_policies", [])


def draw():
    return [random.gauss(0, 1), float(np.random.normal()), float(torch.randn(()))]


class Augmented:
    def __init__(self, length=10):
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        info = get_worker_info()
        return torch.tensor([index, *draw(), *((info.id, info.seed % 999) if info else ())], dtype=torch.float64)


class Lazy:
    """A sampler that draws for each index."""

    def __init__(self, length=10):
        self.length = length

    def __iter__(self):
        left = list(range(self.length))
        while left:
            yield left.pop(random.randrange(len(left)))


class Eager:
    """A batch sampler that draws and counts in iter(), which torch calls twice if there are workers."""

    calls = 0

    def __init__(self):
        self.calls, self.own = 0, np.random.default_rng(2)

    def __iter__(self):
        self.calls += 1
        order = np.roll(self.own.permutation(10), self.calls + np.random.randint(10)).tolist()
        return iter([order[:3], order[3:4], order[4:]])


class Prefetcher:
    """Reads one batch ahead and augments it."""

    def __init__(self, inner):
        self.inner = inner

    def __iter__(self):
        held = deque()
        for batch in self.inner:
            held.append(batch * np.random.beta(1, 1) + torch.rand(()))
            if len(held) > 1:
                yield held.popleft()
        yield from held


class ShuffleBuffer(IterableDataset):
    def __init__(self, inner, size=6):
        self.inner, self.size = inner, size

    def __iter__(self):
        held = []
        for item in self.inner:
            held.append(torch.as_tensor(item))
            if len(held) > self.size:
                yield held.pop(int(torch.randint(len(held), ())))
        yield from held


class Resumable(IterableDataset):
    """Shuffles when it is first asked, and augments."""

    def __init__(self):
        self.position = 0

    def __iter__(self):
        for index in torch.randperm(9)[self.position :]:
            self.position += 1
            yield torch.tensor([index, *draw()], dtype=torch.float64)
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Repeating(DataLoader):
    """Keeps one iterator over all epochs."""

    def __init__(self, data):
        def forever(sampler=RandomSampler(data)):  # noqa: B008
            while True:
                yield from sampler

        super().__init__(data, batch_size=5, sampler=forever())
        self.running = None

    def __iter__(self):
        if self.running is None:
            self.running = super().__iter__()
        return itertools.islice(self.running, 2)


def shuffled(length=10, size=3, **options):
    return DataLoader(Augmented(length), batch_size=size, shuffle=True, **options)


def evaluate(loader):
    """A validation, which shares the generator of the training loader if that has one."""
    return [batch.tolist() for batch in DataLoader(Augmented(1), generator=getattr(loader, "generator", None))]


def read_ahead(batches, count):
    held = deque()
    for batch in batches:
        held.append(batch)
        if len(held) > count:
            yield held.popleft()
    yield from held


def stored(state):
    coded, tensors = metadata.encode(state, is_tensor=torch.is_tensor)
    return metadata.decode(json.loads(json.dumps(coded)), [tensor.clone() for _, tensor in tensors])


def original(make, ahead=0, epochs=3, limit=None):
    rng.seed(CPU, 1)
    loader, seen = make(), []
    for _ in range(epochs):
        seen += [(batch.tolist(), draw()) for batch in itertools.islice(read_ahead(loader, ahead), limit)]
        seen.append(evaluate(loader))
    return seen


def protected(make, ahead=0, epochs=3, limit=None, snapshot=None):
    """What the loop sees, and a snapshot after each step."""
    rng.seed(CPU, 1)
    loader, seen, snapshots = make(), [], []
    batches = Epochs(loader, lambda: None) if ahead else Batches(loader)
    if snapshot is not None:
        seen = [None] * snapshot["seen"]
        batches.load_state_dict(snapshot["data"])
        rng.restore(snapshot["rng"], CPU)
    for epoch in range(batches.epoch, epochs):
        batches.begin(epoch)
        given = read_ahead(batches.loader, ahead) if ahead else (one for one in _within(batches))
        for batch in itertools.islice(given, limit and limit - batches.taken):
            seen.append((batch.tolist(), draw()))
            if ahead:
                batches.used += 1
            snapshots.append(stored({"data": batches.state_dict(), "rng": rng.capture(CPU), "seen": len(seen)}))
        seen.append(evaluate(loader))
    batches.close()
    return seen, snapshots


def _within(batches):
    while (batch := batches.within()) is not END:
        yield batch


def assert_restarts_change_nothing(make, unbroken, snapshots, **loop):
    for snapshot in snapshots:
        done = snapshot["seen"]
        assert protected(make, snapshot=snapshot, **loop)[0][done:] == unbroken[done:], done


LOADERS = {
    "shuffled": shuffled,
    "generator shared with validation": lambda: shuffled(generator=torch.Generator().manual_seed(3)),
    "lazy sampler": lambda: DataLoader(Augmented(), batch_size=3, sampler=Lazy()),
    "eager batch sampler": lambda: DataLoader(Augmented(), batch_sampler=Eager()),
    "prefetcher": lambda: Prefetcher(shuffled()),
    "two wrappers and a lazy sampler": lambda: Prefetcher(Prefetcher(DataLoader(Augmented(), 3, sampler=Lazy()))),
    "shuffle buffer": lambda: DataLoader(ShuffleBuffer(range(12)), batch_size=3),
    "dataset with a state": lambda: DataLoader(Resumable(), batch_size=2),
    "one iterator for all epochs": lambda: Repeating(Augmented()),
}


@pytest.mark.parametrize("ahead", [0, 2])
@pytest.mark.parametrize("name", LOADERS)
def test_batches_and_random_numbers_are_the_originals_with_a_restart_after_any_step(name, ahead):
    seen, snapshots = protected(LOADERS[name], ahead)
    assert seen == original(LOADERS[name], ahead)
    assert_restarts_change_nothing(LOADERS[name], seen, snapshots, ahead=ahead)
    assert differences.line() == ""


class Reshuffling:
    """Shuffles the previous epoch's order with its own generator."""

    def __init__(self):
        self.order = np.arange(10)
        self.own = np.random.RandomState(5)

    def __len__(self):
        return 10

    def __iter__(self):
        self.own.shuffle(self.order)
        return iter(self.order.tolist())


class Rotating:
    def __init__(self):
        self.passes = 0

    def __len__(self):
        return 10

    def __iter__(self):
        self.passes += 1
        return iter(np.roll(np.arange(10), self.passes).tolist())


SAMPLERS = {
    "own generator": lambda: RandomSampler(range(10), generator=torch.Generator().manual_seed(0)),
    "global generator": lambda: RandomSampler(range(10)),
    "reshuffling": Reshuffling,
    "rotating": Rotating,
}


@pytest.mark.parametrize(
    ("is_wrapped", "ahead"),
    [(False, 0), (True, 1), *(pytest.param(*pair, marks=pytest.mark.long) for pair in ((False, 1), (True, 0)))],
)
@pytest.mark.parametrize("name", SAMPLERS)
def test_a_sampler_continues_its_later_epochs_also_inside_lightnings_wrapper(name, is_wrapped, ahead):
    from lightning.fabric.utilities.distributed import DistributedSamplerWrapper

    def make():
        sampler = SAMPLERS[name]()
        if is_wrapped:
            sampler = DistributedSamplerWrapper(sampler, num_replicas=2, rank=1, shuffle=False)
        return DataLoader(Augmented(), batch_size=2, sampler=sampler)

    seen, snapshots = protected(make, ahead, epochs=4)
    assert seen == original(make, ahead, epochs=4)
    assert_restarts_change_nothing(make, seen, snapshots, ahead=ahead, epochs=4)


WITH_WORKERS = {
    "new workers": (lambda: shuffled(14, 2, num_workers=2), {}),
    "eager batch sampler": (lambda: DataLoader(Augmented(), batch_sampler=Eager(), num_workers=2), {"ahead": 1}),
    "persistent": (lambda: shuffled(14, 2, num_workers=2, persistent_workers=True), {"ahead": 1}),
    "persistent, epochs cut short": (lambda: shuffled(20, 2, num_workers=2, persistent_workers=True), {"limit": 3}),
    "persistent, wrapped": (lambda: Prefetcher(shuffled(num_workers=2, persistent_workers=True)), {}),
    "persistent, subclass": (lambda: Forwarding(OwnGenerator(), num_workers=2, persistent_workers=True), {}),
    "persistent, own generator": (lambda: DataLoader(OwnGenerator(), num_workers=2, persistent_workers=True), {}),
    "persistent, stream": (lambda: DataLoader(Numbers(), num_workers=1, persistent_workers=True), {}),
}


class Forwarding(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


class OwnGenerator:
    def __init__(self):
        self.generator = np.random.RandomState(0)

    def __len__(self):
        return 6

    def __getitem__(self, index):
        return index + self.generator.rand()


class Numbers(IterableDataset):
    def __iter__(self):
        return iter(range(get_worker_info().seed % 99, get_worker_info().seed % 99 + 3))


@pytest.mark.parametrize("name", WITH_WORKERS)
def test_workers_draw_what_the_originals_draw_also_after_a_restart(name):
    make, loop = WITH_WORKERS[name]
    loop = {"epochs": 2, **loop}
    seen, snapshots = protected(make, **loop)
    assert seen == original(make, **loop)
    half = len(snapshots) // 2
    last = half - 1 - ("limit" in loop)  # A loop that cuts an epoch short leaves its last step uncommitted.
    assert_restarts_change_nothing(make, seen, [snapshots[0], snapshots[last], snapshots[half]], **loop)
    assert differences.line() == ""


def test_a_second_restart_changes_nothing_either():
    for make in (LOADERS["lazy sampler"], LOADERS["prefetcher"]):
        seen, snapshots = protected(make, 2)
        later = protected(make, 2, snapshot=snapshots[1])[1]
        assert [one["data"] for one in later] == [one["data"] for one in snapshots[2:]]
        assert_restarts_change_nothing(make, seen, later[:3], ahead=2)


def largest(snapshots):
    return max(len(json.dumps(metadata.encode(one["data"])[0])) for one in snapshots)


def test_the_log_of_a_prefetcher_stays_small_in_long_epochs_and_changes_nothing():
    def make():
        return Prefetcher(shuffled(60, 1))

    seen, snapshots = protected(make, epochs=2)
    assert seen == original(make, epochs=2)
    assert_restarts_change_nothing(make, seen, snapshots[20:27:2] + snapshots[59::25], epochs=2)
    assert differences.line() == ""
    assert largest(snapshots[40:]) < 100_000


@pytest.mark.parametrize(
    ("make", "reader"),
    [
        (lambda: ShuffleBuffer(shuffled(40, 1)), "ShuffleBuffer"),
        (lambda: DataLoader(ShuffleBuffer(range(80))), "DataLoader"),
        (lambda: DataLoader(Augmented(80), sampler=Lazy(80)), "Lazy"),
    ],
)
def test_a_reader_whose_log_would_keep_growing_is_isolated_with_one_line(make, reader):
    seen, snapshots = protected(make, epochs=2)
    assert f"{reader} and other code take turns" in differences.line()
    assert_restarts_change_nothing(make, seen, snapshots[::33], epochs=2)
    assert differences.line() == ""
    assert largest(snapshots) < draws.STATES_MAX * 7200
    half = len(seen) // 2
    assert [one[0] for one in seen[: half - 1]] != [one[0] for one in seen[half:-1]], "each epoch has its own order"


def test_set_epoch_reaches_a_wrapped_sampler_unless_the_script_calls_it_itself():
    sampler = DistributedSampler(Augmented(), 2, 0)
    batches, told = Batches(Prefetcher(DataLoader(Augmented(), 5, sampler=sampler))), []
    batches.counted_by_script = True
    for epoch, own in enumerate([None, None, 7, 8]):
        if own is not None:
            sampler.set_epoch(own)
        batches.begin(epoch)
        list(_within(batches))
        told.append(sampler.epoch)
    assert told == [0, 1, 7, 8]


def test_a_restored_wrapper_is_doubted_only_for_a_generator_that_is_not_kept():
    def doubt(**attributes):
        def make():
            vars(wrapper := Prefetcher(shuffled())).update(attributes)
            return wrapper

        batches = Batches(make())
        batches.load_state_dict(protected(make, epochs=1)[1][1]["data"])
        return batches.exact

    assert doubt() == doubt(own=random.Random(0)) == ""
    assert "Prefetcher.transforms[0] is a random generator" in doubt(transforms=[random.Random(0)])


def test_the_position_of_another_kind_of_loader_is_refused():
    with pytest.raises(ConfigError, match="another kind of loader"):
        Batches(Prefetcher(shuffled())).load_state_dict(protected(shuffled, epochs=1)[1][0]["data"])


def test_persistent_workers_of_a_validation_draw_their_seed_once_in_the_job():
    def validate(state=None):
        loader = DataLoader(Numbers(), num_workers=1, persistent_workers=True)
        others = workers.OtherLoaders()
        if state is not None:
            others.load_state_dict(state)
        others.loop_begins()
        return [one.item() for one in loader], float(torch.rand(())), others.state_dict()

    torch.manual_seed(0)
    expected = [one.item() for one in DataLoader(Numbers(), num_workers=1)], float(torch.rand(()))
    torch.manual_seed(0)
    *first, state = validate()
    assert tuple(first) == expected
    torch.manual_seed(5)
    assert validate(state) == (expected[0], float(torch.rand((), generator=torch.Generator().manual_seed(5))), state)
    assert differences.line() == ""


def test_persistent_workers_created_in_the_loop_draw_no_seed_and_this_is_reported():
    workers.OtherLoaders().loop_begins()
    before = torch.get_rng_state()
    list(DataLoader(Numbers(), num_workers=1, persistent_workers=True))
    assert torch.equal(before, torch.get_rng_state())
    assert "persistent workers of a DataLoader over Numbers" in differences.line()


EARLIER = Path(__file__).with_name("positions_6d68015.json")
"""For each loader: a position that release 6d68015 stored, and the samples that it gave after it."""
EARLIER_LOADERS = {
    **{name: LOADERS[name] for name in ("shuffled", "lazy sampler", "prefetcher", "dataset with a state")},
    "persistent": lambda: shuffled(num_workers=1, persistent_workers=True),
}


def first_column(batches, steps, ahead):
    rng.seed(CPU, 4)
    found = []
    while len(found) < steps:
        for batch in itertools.islice(batches.loader if ahead else _within(batches), steps - len(found)):
            found.append(batch[:, 0].tolist())
            if ahead:
                batches.used += 1
        if len(found) < steps:
            batches.begin(batches.epoch + 1)
    return found


@pytest.mark.parametrize("ahead", [False, True])
@pytest.mark.parametrize("name", EARLIER_LOADERS)
def test_a_position_of_an_earlier_release_continues_with_the_same_samples(name, ahead):
    position, expected = json.loads(EARLIER.read_text())[f"{name}, {ahead}"]
    loader = EARLIER_LOADERS[name]()
    batches = Epochs(loader, lambda: None) if ahead else Batches(loader)
    batches.load_state_dict(metadata.decode(position))
    assert first_column(batches, len(expected), ahead) == expected
    assert list(batches.state_dict()) == [*metadata.decode(position), "layout", "sources"]


class Numbered:
    current_epoch = 1

    def set_epoch(self, epoch):
        self.current_epoch = epoch


class NumberingLoader:
    """Counts epochs from 1, and tells its dataset only when it begins one."""

    def __init__(self):
        self.dataset = Numbered()
        self.current_epoch = self.position = 0

    def __iter__(self):
        if self.position in (0, 4):
            self.current_epoch += 1
            self.position = 0
            self.dataset.set_epoch(self.current_epoch)
        while self.position < 4:
            self.position += 1
            yield self.dataset.current_epoch, self.position

    def state_dict(self):
        return {"current_epoch": self.current_epoch, "position": self.position}

    def load_state_dict(self, state):
        vars(self).update(state)


def test_a_restart_keeps_the_epoch_number_that_the_loader_has_given_its_dataset():
    unbroken = Batches(NumberingLoader())
    for expected in itertools.product((1, 2), (1, 2, 3, 4)):
        restarted = Batches(NumberingLoader())
        restarted.load_state_dict(unbroken.state_dict())
        assert next(restarted) == next(unbroken) == expected


@pytest.mark.parametrize("by_script", [False, True])
def test_a_call_of_set_epoch_that_the_script_lacks_is_reported(by_script):
    sampler = DistributedSampler(range(4), 1, 0)
    batches = Batches(DataLoader(range(4), sampler=sampler))
    batches.counted_by_script = True
    if by_script:
        sampler.set_epoch(1)
    batches.begin(1)
    batches.within()
    assert ("calls set_epoch() of the DistributedSampler" in differences.line()) != by_script


def test_deepspeeds_loader_keeps_its_order_in_a_loop_over_epochs():
    members = {"__module__": "deepspeed.runtime.dataloader", "__iter__": lambda self: iter(self.data_sampler)}
    loader = type("Loader", (), members)()
    loader.data_sampler = DistributedSampler(range(9), 1, 0)
    expected = list(loader)
    batches = Batches(loader)
    batches.counted_by_script = True
    batches.begin(1)
    assert list(iter(batches.within, END)) == expected
