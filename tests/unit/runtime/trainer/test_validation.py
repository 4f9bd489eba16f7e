"""Validation scores each sample once, and gives plain PyTorch's value for one large batch. The ranks are threads."""

import itertools
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset, SubsetRandomSampler

from holdfast.proto.errors import ConfigError, PeerLost
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Stage
from holdfast.runtime.base.data import single_pass
from holdfast.runtime.trainer import validation_data

from support.threaded_job import ThreadedJob

WORDS, WIDTH, PADDING = 16, 8, -100
CLASS_WEIGHTS = torch.linspace(0.5, 2, WORDS)
long = partial(pytest.param, marks=pytest.mark.long)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.up = nn.Linear(WIDTH, 2 * WIDTH)
        self.down = nn.Linear(2 * WIDTH, WIDTH)

    def forward(self, hidden):
        return hidden + self.down(self.up(hidden).tanh())


class Model(nn.Module):
    def __init__(self, own_loss=None):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(WORDS, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(4))
        self.head = nn.Linear(WIDTH, WORDS)
        self.own_loss = own_loss

    def forward(self, words, labels=None):
        hidden = self.embed(words)
        for block in self.blocks:
            hidden = block(hidden)
        logits = self.head(hidden)
        return logits if self.own_loss is None else {"loss": self.own_loss(logits, labels)}


def samples(count):
    """Later samples have more padding, and every fourth pair has nothing else."""
    words = torch.randint(WORDS, (count, 6), generator=torch.Generator().manual_seed(count))
    lengths = [0 if index % 8 in (4, 5) else 6 - 5 * index // count for index in range(count)]
    labels = words.flip(1).masked_fill(torch.arange(6) >= torch.tensor(lengths)[:, None], PADDING)
    return [{"words": row, "labels": target} for row, target in zip(words, labels, strict=True)]


def entropy(logits, labels, **options):
    return functional.cross_entropy(logits.flatten(0, 1), labels.flatten(), **options)


def squared(logits, labels):
    return functional.mse_loss(logits[..., 0], labels.clamp(min=0).float())


def metrics(logits, labels):
    hits = logits.argmax(-1) == labels
    return {"mean": hits[labels != PADDING].float().mean(), "counted": (logits.sum(), logits.numel())}


def job_of(ranks, validation, *, listed=True, model=None, **arguments):
    model = model or Model()
    defaults = {"layers": [model.embed, *model.blocks, model.head]} if listed else {"model": model}
    defaults |= {"loss": entropy, "validation_microbatches": "all", "microbatch_size": 2, "microbatches": 4}
    optimizer = partial(torch.optim.SGD, lr=0.1)
    return ThreadedJob(
        ranks,
        "exact",
        data=samples(4),
        validation=validation,
        validate_every=1,
        optimizer=optimizer,
        **defaults | arguments,
    )


def validate(job):
    """The loss and the metrics, which all ranks must agree on, twice."""
    found = []

    def run(rank):
        validation = job.workers[rank].engine.validation
        for _ in range(2):
            found.append({"loss": validation.run(job.groups[rank], 1)[1], **validation.metrics})

    job._together(run)
    assert found == found[:1] * 2 * len(job.present)
    return found[0]


def plain(data, loss=entropy, metrics=None):
    batch = torch.utils.data.default_collate(data)
    with torch.no_grad():
        logits = Model()(batch["words"])
    values = {"loss": loss(logits, batch["labels"])} | (metrics(logits, batch["labels"]) if metrics else {})
    means = {name: value[0] / value[1] if isinstance(value, tuple) else value for name, value in values.items()}
    return pytest.approx({name: float(mean) for name, mean in means.items()}, rel=1e-5)


TENSOR = {"listed": False, "tensor_parallel": 2, "tensor_plan": {"blocks.*.up": "colwise", "blocks.*.down": "rowwise"}}


@pytest.mark.parametrize("count", [1, 21])
@pytest.mark.parametrize(
    ("ranks", "layout"),
    [
        (4, {"stages": 2}),
        (2, {"interleave": 2}),
        (4, {"swap": True}),
        (3, {"zero": 3, "listed": False}),
        (4, TENSOR | {"stages": 1}),
        long(3, {"zero": 1, "stages": 1}),
        long(3, {"zero": 2}),
        long(3, {"zero": 3}),
        long(3, {"schedule": "gpipe", "listed": False}),
        long(4, {"interleave": 2, "stages": 2, "listed": False}),
        long(4, {"swap": True, "shadows": True, "listed": False}),
        long(4, TENSOR | {"stages": 2}),
        long(4, TENSOR | {"zero": 3}),
        long(2, {"accumulate": 2, "stages": 1}),
    ],
    ids=str,
)
def test_every_layout_scores_each_sample_once_with_the_bits_of_one_rank(ranks, layout, count):
    data = samples(count)
    found = validate(job_of(ranks, data, metrics=metrics, **layout))
    assert found == plain(data, metrics=metrics)
    if "tensor_parallel" not in layout:
        assert found == validate(job_of(1, data, metrics=metrics))


class Counting(Block):
    def __init__(self):
        super().__init__()
        self.register_buffer("rows", torch.zeros(()))

    def forward(self, hidden):
        self.rows += len(hidden)
        return super().forward(hidden)


def test_a_validation_that_a_recovery_repeats_or_interrupts_changes_the_state_once(monkeypatch):
    model = Model()
    model.blocks[0] = Counting()
    job = job_of(1, samples(6), model=model)
    job.train(1)
    (worker,) = job.workers
    validation = worker.engine.validation
    with monkeypatch.context() as patch:
        patch.setattr(validation, "_add", Mock(side_effect=PeerLost("validation")))
        with pytest.raises(PeerLost):
            worker.advance(1)
    for _ in range(2):
        validation.attach(job.groups[0])
        worker.advance(1)
        assert worker.engine.state.modules[1].rows == 8 + 6


def test_each_named_set_is_scored_as_if_it_were_the_only_one():
    sets = {"web": samples(9), "code": samples(3)}
    model = Model(entropy)
    job = job_of(2, sets, listed=False, model=model, loss=None, stages=2)
    assert validate(job) == plain(sets["web"])
    validation = job.workers[0].engine.validation
    for name, data in sets.items():
        assert {"loss": validation.losses[name]} == plain(data)
    job._together(lambda rank: job.workers[rank].advance(2))
    recorded = {f"validation_loss/{name}": validation.losses[name] for name in sets}
    recorded |= {"grad_norm": job.engines[0].report.grad_norm, "learning_rate": 0.1}
    assert job.workers[0].session.lease.scalars == recorded
    alone = validate(job_of(1, sets["code"], metrics=metrics))
    named = validate(job_of(1, sets, metrics=metrics))
    assert (named["code/mean"], named["code/counted"]) == (alone["mean"], alone["counted"])


@pytest.mark.parametrize("sets", [{}, {"": samples(2)}, {"web": None}, dict.fromkeys("ab", iter(()))], ids=len)
def test_named_sets_without_a_name_or_their_own_data_are_refused(sets):
    with pytest.raises(ConfigError, match=r"each with a name and with data|the same stream"):
        job_of(1, sets)


def test_a_repartitioned_job_scores_each_sample_once():
    data = samples(21)
    job = job_of(4, data, stages=2)
    uneven = Partition(2, (Stage(3, (0, 2), (2, 2)), Stage(3, (1,), (4,))))
    members = tuple(Participant(rank, 0, 0, Source("live")) for rank in range(3))
    job.enter(Form(2, members, 0, partition=uneven, kept=INITIAL_PARTITION))
    assert validate(job) == plain(data)


@pytest.mark.parametrize("listed", [True, False])
@pytest.mark.parametrize(
    "loss",
    [
        squared,
        partial(entropy, weight=CLASS_WEIGHTS),
        lambda logits, labels: entropy(logits[:, :-1], labels[:, 1:].clamp(min=0), ignore_index=0),
        lambda logits, labels: (entropy(logits, labels, reduction="sum"), (labels != PADDING).sum()),
    ],
    ids=["no entropy", "class weights", "shifted with another padding", "counted"],
)
def test_a_users_loss_is_that_of_one_large_batch(loss, listed):
    data = samples(21)
    assert validate(job_of(1, data, loss=loss, listed=listed)) == plain(data, loss)


@pytest.mark.parametrize(
    "loss",
    [entropy, squared, lambda logits, labels: entropy(logits, labels) + logits.square().mean()],
    ids=["one entropy", "no entropy", "several terms"],
)
@pytest.mark.parametrize(("ranks", "layout"), [(2, {"stages": 1}), long(4, TENSOR | {"stages": 2})], ids=str)
def test_a_models_own_loss_is_that_of_one_large_batch(loss, ranks, layout):
    data = samples(21)
    assert validate(job_of(ranks, data, model=Model(loss), loss=None, **{"listed": False} | layout)) == plain(
        data, loss
    )


class Stream:
    """Microbatches of three samples. It continues from its position, and does not start again by itself."""

    def __init__(self, data, is_endless=False):
        self.data = data
        self.is_endless = is_endless
        self.position = 0

    def __iter__(self):
        while self.is_endless or self.position < len(self.data):
            self.position += 3
            yield torch.utils.data.default_collate(self.data[(self.position - 3) % len(self.data) :][:3])

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Iterated(IterableDataset):
    def __init__(self, data):
        self.data = data

    def __iter__(self):
        yield from self.data


def unpadded(rows):
    """Cuts a batch to its longest sample."""
    batch = torch.utils.data.default_collate(rows)
    length = max(1, int((batch["labels"] != PADDING).sum(1).max()))
    return {name: values[:, :length] for name, values in batch.items()}


DATA = samples(23)
SOME = [20, 3, 7, 8, 15, 0, 11, 2, 9, 22, 1]
SOURCES = {
    "shuffled": (lambda: DataLoader(DATA, batch_size=5, shuffle=True, drop_last=True, collate_fn=unpadded), range(23)),
    "distributed": (lambda: DataLoader(DATA, sampler=DistributedSampler(DATA, 4, 1)), range(23)),
    "sampler": (lambda: DataLoader(DATA, sampler=SubsetRandomSampler(SOME)), SOME),
    "torch's batch sampler": (lambda: DataLoader(DATA, batch_sampler=BatchSampler(SOME, 3, drop_last=True)), SOME),
    "own batch sampler": (lambda: DataLoader(DATA, batch_sampler=[SOME[:1], SOME[1:8], SOME[8:]]), SOME),
    "stream": (lambda: Stream(DATA), range(23)),
    "loader over a stream": (lambda: DataLoader(Iterated(DATA), batch_size=2, drop_last=True), range(23)),
}


@pytest.mark.parametrize("limit", ["all", long(1000)])
@pytest.mark.parametrize("kind", SOURCES)
def test_every_kind_of_data_is_scored_once_and_without_a_warning(kind, limit, capsys):
    make, indices = SOURCES[kind]
    assert validate(job_of(1, make(), validation_microbatches=limit)) == plain([DATA[index] for index in indices])
    assert "validation" not in capsys.readouterr().err


def test_workers_read_every_round_and_stop_at_the_end():
    job = job_of(1, DataLoader(DATA, num_workers=1))
    try:
        assert validate(job) == plain(DATA)
    finally:
        job.engines[0].leave()


@pytest.mark.parametrize(
    ("data", "limit", "scored", "warns"),
    [
        (DATA, None, DATA, False),
        (DATA, 5, DATA[:10], True),
        (DATA[:3], None, DATA[:3], False),
        (DATA[:8], None, DATA[:8], False),
        (Stream(DATA), None, DATA, False),
        (Stream(DATA), 7, DATA[:21], True),
        (Stream(DATA), 8, DATA, False),
        (Stream(DATA[:4]), None, DATA[:4], False),
        (Stream(DATA, is_endless=True), 5, DATA[:15], True),
        (DataLoader(DATA, sampler=[1, 1, 2, 1, 3]), 9, DATA[1:4], False),
    ],
)
def test_a_limit_never_repeats_a_sample_and_a_job_that_leaves_some_out_says_so_once(data, limit, scored, warns, capsys):
    job = job_of(2, data, validation_microbatches=limit)
    job.train(1, ["rank=0,step=1,at=forward"])
    job.workers[0] = job._worker(0, 1)
    job.enter(Form(2, tuple(Participant(rank, 0, 0, Source("live")) for rank in range(2)), 0, fresh=True))
    assert validate(job) == plain(scored)
    assert capsys.readouterr().err.count("validation scores only") == warns


def test_a_large_set_needs_no_more_tags_than_a_step():
    def tags(count):
        job = job_of(2, samples(count))
        validate(job)
        return set(job.groups[0].sent_to)

    assert tags(80) == tags(8)


class Sharded(list):
    """Each rank's copy is another shard."""

    lengths = itertools.cycle([3, 4])

    def __deepcopy__(self, memo):
        return self[: next(self.lengths)]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (Stream(DATA, is_endless=True), "needs data that ends"),
        (Stream([]), "yields no items"),
        (DataLoader(Iterated(iter(DATA[:9]))), "does not start with the same microbatches"),
        ([], "is empty"),
        (DataLoader(DATA, sampler=torch.tensor([4, 7, 4]).unbind()), "repeats sample 4"),
        (Sharded(DATA), "ranks 0 and 1 have different validation data"),
    ],
)
def test_data_that_cannot_be_scored_once_is_refused(data, message, monkeypatch):
    monkeypatch.setattr(validation_data, "ENDLESS_FROM", 20)
    with pytest.raises(ConfigError, match=message):
        validate(job_of(2, data))


class MeasuredStream(Stream):
    def __len__(self):
        return 8


class Cycle:
    def __len__(self):
        return 8

    def __iter__(self):
        return itertools.cycle(range(8))


@pytest.mark.parametrize(
    ("data", "notices"),
    [
        (Stream(DATA, is_endless=True), 1),
        (MeasuredStream(DATA, is_endless=True), 0),
        (DataLoader(DATA, sampler=Cycle()), 0),
    ],
)
def test_endless_data_is_refused_by_default_whatever_length_it_claims(data, notices, monkeypatch, capsys):
    monkeypatch.setattr(validation_data, "ENDLESS_FROM", 20)
    monkeypatch.setattr(single_pass, "ENDLESS_FROM", 20)
    monkeypatch.setattr(validation_data, "NOTICE_FROM", 10)
    with pytest.raises(ConfigError, match=r"needs data that ends.*pass a number as validation_microbatches"):
        validate(job_of(1, data, validation_microbatches=None))
    assert capsys.readouterr().err.count("still reading the validation stream") == notices


def test_another_word_than_all_is_refused():
    with pytest.raises(ConfigError, match='validation_microbatches must be an integer of at least 1 or "all"'):
        job_of(1, DATA, validation_microbatches="every")


def test_replicas_with_their_own_validation_data_score_a_number_of_microbatches_with_a_warning(capsys):
    job = job_of(2, Sharded(DATA), stages=1, validation_microbatches=1)
    validate(job)
    assert capsys.readouterr().err.count("ranks 0 and 1 have different validation data") == 1
