"""Routed experts compute what a plain loop does, with the same bits on any number of ranks. The ranks are threads."""

import copy
import re
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts
from torch.utils.data import default_collate

from holdfast.benchmarks.testing.final_state import differences, put_together
from holdfast.proto.errors import ConfigError, DeviceFault, JobFailed
from holdfast.runtime.base.rank.layer_timer import LayerTimer
from holdfast.runtime.trainer.api import _label
from holdfast.runtime.trainer.model.experts.requests import Request, served_next
from holdfast.runtime.trainer.parallel.zero1_ranges import shard_experts

from support import experts
from support.threaded_job import ThreadedJob
from support.variants import long_except

pytestmark = pytest.mark.job

MICROBATCHES = 5
WIDTH = 16
SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.9, weight_decay=0.1)


class Experts(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.num_experts = 4
        self.up = nn.Parameter(torch.randn(4, WIDTH, inner) / 4)
        self.down = nn.Parameter(torch.randn(4, inner, WIDTH) / inner)
        self.bias = nn.Parameter(torch.randn(4, WIDTH))  # too short to be routed
        self.shared = nn.Linear(WIDTH, WIDTH)
        self.spoil = nn.Identity()

    def forward(self, tokens, chosen, scores):
        outputs = self.spoil(self.shared((tokens @ self.up).tanh() @ self.down + self.bias[:, None]))
        return (outputs[chosen, torch.arange(len(tokens))[:, None]] * scores[..., None]).sum(1)


class Limited(Experts):
    def forward(self, tokens, chosen, scores):
        places = (chosen[..., None] == torch.arange(self.num_experts)).flatten(0, 1)
        queue = places.cumsum(0)[places].view_as(chosen)
        return super().forward(tokens, chosen, scores * (queue <= 1.9 * chosen.numel() / self.num_experts))


class Optional(Experts):
    """The index after the last expert stands for none."""

    def forward(self, tokens, chosen, scores):
        exists = chosen < self.num_experts
        return super().forward(tokens, chosen * exists, scores * exists) if exists.any() else torch.zeros_like(tokens)


class Block(nn.Module):
    def __init__(self, habit, inner):
        super().__init__()
        self.habit = habit
        # One router would be cast once or twice, as other threads clear autocast's cache.
        self.routers = nn.ModuleList(nn.Linear(WIDTH, 4) for _ in range(2))
        kind = {"capacity": Limited, "no expert": Optional}.get(habit, Experts)
        self.experts = nn.ModuleList(kind(inner) for _ in range(2))

    def mix(self, index, hidden):
        shares = self.routers[index](hidden).softmax(-1)
        scores, chosen = (shares[:, :2] if self.habit == "same experts" else shares).topk(2)
        if self.habit == "no expert":
            chosen = chosen + (chosen == 3)
        if self.habit == "attribute":
            self.experts[index].scale = hidden.std()
        return self.experts[index](hidden, chosen, scores)

    def forward(self, hidden, words):
        for index in (1, 0):
            mix = partial(self.mix, index)
            is_odd = bool(words[index] % 2)
            if is_odd and self.habit == "skips":
                continue
            if is_odd and self.habit == "no tokens":
                hidden = hidden + mix(hidden[:0]).sum()
            elif is_odd and self.habit == "detaches":
                hidden = hidden + mix(hidden).detach()
            elif is_odd and self.habit == "recomputes":
                hidden = hidden + checkpoint(mix, hidden, use_reentrant=bool(index))
            elif self.habit == "selective":
                contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.bmm.default])
                hidden = hidden + checkpoint(mix, hidden, use_reentrant=False, context_fn=contexts)
            elif self.habit == "twice" or (is_odd and self.habit == "twice later"):
                hidden = mix(mix(hidden))
            else:
                hidden = hidden + mix(hidden)
        return hidden


class Model(nn.Module):
    def __init__(self, habit="", inner=8):
        super().__init__()
        torch.manual_seed(0)
        self.embedding = nn.Embedding(32, WIDTH)
        self.blocks = nn.ModuleList(Block(habit, inner) for _ in range(2))
        self.head = nn.Linear(WIDTH, 32)
        for name, weight in self.named_parameters():
            if habit in ("frozen experts", "only experts"):
                weight.requires_grad_(name.endswith(("up", "down")) == (habit == "only experts"))

    def forward(self, words):
        words = words.flatten()
        hidden = self.embedding(words)
        for block in self.blocks:
            hidden = block(hidden, words)
        return nn.functional.cross_entropy(self.head(hidden), words * 7 % 32)


def own_samples():
    words = torch.randint(32, (40, 3), generator=torch.Generator().manual_seed(0))
    words[0] = 2  # The traced microbatch takes the plain path.
    return [{"words": row} for row in words]


def job_of(ranks, model, mode="exact", **arguments):
    defaults = {"optimizer": SGD, "expert_slices": 4, "microbatches": MICROBATCHES, "data": experts.make_samples()}
    if isinstance(model, Model):
        defaults |= {"data": own_samples(), "tensor_plan": {"blocks.*.experts.*": "experts"}}
    return ThreadedJob(
        ranks, mode, keep_every=1, model=model, microbatch_size=2, shuffle=False, clip_norm=1.0, **defaults | arguments
    )


def state_of(job):
    return put_together((_label(entry, divided=True), entry.tensor) for one in job.engines for entry in one.entries())


def assert_same(job, reference):
    assert differences(state_of(job), state_of(reference)) == []
    assert all(engine.report == reference.engines[0].report for engine in job.engines)


@pytest.mark.long
def test_an_audit_changes_no_bit_and_finds_nothing():
    job, reference = job_of(2, Model("recomputes"), audit_every=1), job_of(1, Model("recomputes"))
    job.train(2)
    reference.train(2)
    assert_same(job, reference)
    assert job.workers[0].session.redos == []


def plain_loss(model, batches):
    """The cross-entropy over all targets of the step, and the mean of the microbatches' router losses."""
    if isinstance(model, Model):
        return sum(model(**batch) for batch in batches) / len(batches)
    outputs = [model(**batch, use_cache=False) for batch in batches]
    logits = torch.cat([output.logits[:, :-1] for output in outputs]).flatten(0, 1)
    loss = nn.functional.cross_entropy(logits, torch.cat([batch["labels"][:, 1:] for batch in batches]).flatten())
    if getattr(model.config, "output_router_logits", False):
        loss = loss + model.config.router_aux_loss_coef * sum(output.aux_loss for output in outputs) / len(outputs)
    return loss


def assert_like_a_plain_loop(job, steps, after_update=lambda model: None):
    model = copy.deepcopy(job.arguments["model"])
    optimizer = SGD(model.parameters())
    samples = iter(job.arguments["data"])
    for step in range(1, steps + 1):
        loss = plain_loss(model, [default_collate([next(samples), next(samples)]) for _ in range(MICROBATCHES)])
        loss.backward()
        norm = nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        after_update(model)
        job.train(step)
        report = job.engines[0].report
        assert (report.loss, report.grad_norm) == pytest.approx((loss.item(), norm.item()), rel=1e-5)
    found = {name.partition(".")[2]: value for name, value in state_of(job).items() if "@" not in name}
    torch.testing.assert_close(found, dict(model.state_dict()), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize(
    ("name", "form", "zero", "slices"),
    [
        pytest.param("qwen3_moe", "packed", 3, 4, marks=pytest.mark.long),
        ("gpt_oss", "padded", 2, 8),
        pytest.param("deepseek_v3", "packed", 3, 4, marks=pytest.mark.long),
        pytest.param("qwen3_moe", "padded", 2, 8, marks=pytest.mark.long),
        pytest.param("gpt_oss", "packed", 3, 4, marks=pytest.mark.long),
        pytest.param("deepseek_v3", "padded", 2, 8, marks=pytest.mark.long),
    ],
)
def test_five_microbatches_on_three_ranks_match_a_plain_loop(name, form, zero, slices, warnings):
    job = job_of(3, experts.make_model(name), data=experts.make_samples(form), zero=zero, expert_slices=slices)
    assert_like_a_plain_loop(job, 2)
    assert len(job.engines[0].model.routed.modules) == 2
    assert warnings == []


@pytest.mark.parametrize(
    "habit",
    [
        "same experts",
        "skips",
        "no tokens",
        "no expert",
        "detaches",
        "recomputes",
        "selective",
        "frozen experts",
        "only experts",
    ],
)
@pytest.mark.parametrize("zero", [pytest.param(2, marks=pytest.mark.long), 3])
def test_microbatches_that_use_the_experts_differently_match_a_plain_loop_and_one_rank(habit, zero):
    job = job_of(3, Model(habit), zero=zero)
    assert_like_a_plain_loop(job, 2)
    reference = job_of(1, Model(habit))
    reference.train(2)
    assert_same(job, reference)


@pytest.mark.parametrize(
    ("point", "arguments"),
    [
        pytest.param("dispatch-forward", {"expert_slices": 2, "optimizer": torch.optim.AdamW}, marks=pytest.mark.long),
        ("combine-forward", {"checkpoint_activations": True, "zero": 3}),
        ("dispatch-backward", {"dtype": torch.bfloat16, "master_weights": True, "gradient_dtype": torch.float32}),
        ("combine-backward", {"autocast": torch.bfloat16, "expert_slices": 1, "zero": 3}),
        ("gather", {"optimizer": torch.optim.Adafactor}),
    ],
)
def test_three_ranks_have_the_bits_of_one_through_a_kill(point, arguments):
    reference = job_of(1, Model(), **arguments)
    reference.train(3)
    job = job_of(3, Model(), **arguments)
    job.train(3, [f"rank=1,step=2,at={point}"])
    assert job.dead == {1}
    job.recover()
    job.train(3)
    assert_same(job, reference)


def with_balancing(job, ranks):
    for engine in (job.engines[rank] for rank in ranks):
        engine.state.optimizer.register_step_post_hook(partial(experts.balance, engine.model.module))
    return job


@pytest.mark.parametrize(
    ("dtype", "persistent"), [(torch.long, True), pytest.param(torch.float32, False, marks=pytest.mark.long)]
)
def test_a_balancing_bias_follows_the_tokens_of_the_entire_step(dtype, persistent, warnings):
    model = experts.add_counters(experts.make_model("deepseek_v3"), dtype, persistent=persistent)
    job = with_balancing(job_of(3, model), range(3))
    job.train(1, ["rank=1,step=1,at=commit"])
    job.recover()
    assert not any(router.load.any() for router in experts.routers_of(job.engines[0].model.module))
    assert_like_a_plain_loop(with_balancing(job, [1]), 3, experts.balance)
    assert all(router.e_score_correction_bias.any() for router in experts.routers_of(job.engines[2].model.module))
    assert warnings == []


class Quantizer(nn.Linear):
    def __init__(self, reset):
        super().__init__(WIDTH, WIDTH)
        self.register_buffer("uses", torch.full((1,), 100.0))
        self.reset = reset
        self.is_due = False
        self.seen = []

    def forward(self, x):
        if self.is_due:
            self.seen.append(int(self.uses))
            self.reset(self.uses)
        self.uses += len(x)
        return super().forward(x)


def test_a_counter_is_summed_in_a_pass_that_adds_to_it_more_often_than_the_first(warnings):
    model = nn.Sequential(Quantizer(lambda uses: uses.add_(1)), nn.Linear(WIDTH, WIDTH))
    data = [(torch.ones(WIDTH), torch.ones(WIDTH))] * 16
    job = job_of(2, model, expert_slices=None, microbatches=2, data=data, loss=nn.functional.mse_loss, stages=1)
    job.train(2)
    layers = [engine.model.module[0] for engine in job.engines]
    for layer in layers:
        layer.is_due = True
    job.train(3)
    assert ([int(layer.uses) for layer in layers], warnings) == ([114, 114], [])


@pytest.mark.parametrize(
    ("reset", "stages", "expected"),
    [
        (torch.Tensor.sum, 1, 112),
        (torch.Tensor.zero_, 1, 2),
        (lambda uses: uses.data.zero_(), 1, 2),
        (torch.Tensor.zero_, 2, 2),
    ],
)
def test_a_forward_pass_sees_the_real_counts_and_a_reset_is_not_taken_for_an_increment(
    reset, stages, expected, warnings
):
    model = nn.Sequential(Quantizer(reset), nn.Linear(WIDTH, WIDTH))
    data = [(torch.ones(WIDTH), torch.ones(WIDTH))] * 16
    job = job_of(2, model, expert_slices=None, microbatches=2, data=data, loss=nn.functional.mse_loss, stages=stages)
    job.train(2)
    layers = [engine.model.module[0] for engine in job.engines]
    for layer in layers:
        layer.is_due = True
    job.train(3)
    assert layers[0].seen[0] == 108
    assert [int(layer.uses) for layer in layers] == [expected] * 2
    is_unsummed = reset is not torch.Tensor.sum and stages == 1
    assert ["0.uses other than by counting" in line for line in warnings] == [True] * is_unsummed


def count_votes(layer, x):
    layer.counts += x[:, 0].sign().sum()


def count_each_expert(layer, x):
    chosen = (x[:, 0] > 0).long()
    for expert in chosen.unique():
        layer.counts.index_add_(0, chosen[chosen == expert], torch.ones(int((chosen == expert).sum())))


@pytest.mark.parametrize(("count", "expected"), [(count_votes, [4, 4]), (count_each_expert, [4, 8])])
def test_a_counter_that_falls_or_gets_more_additions_than_in_the_trace_is_summed_too(count, expected, warnings):
    class Counting(nn.Linear):
        def __init__(self):
            super().__init__(WIDTH, WIDTH)
            self.register_buffer("counts", torch.zeros(2))

        def forward(self, x):
            count(self, x)
            return super().forward(x)

    model = nn.Sequential(Counting(), nn.Linear(WIDTH, WIDTH))
    data = [(sign * torch.ones(WIDTH), torch.ones(WIDTH)) for sign in (1, 1, 1, 1, 1, -1, -1, -1, 1, -1, 1, 1)]
    options = {"expert_slices": None, "microbatches": 2, "stages": 1}
    job = job_of(2, model, data=data, loss=nn.functional.mse_loss, **options)
    job.train(3)
    assert [engine.model.module[0].counts.tolist() for engine in job.engines] == [expected] * 2
    assert warnings == []


def test_a_bias_from_counts_that_the_trace_has_not_seen_gets_a_warning(warnings):
    job = with_balancing(job_of(2, experts.make_model("deepseek_v3"), microbatches=2), range(2))
    for engine in job.engines:
        experts.add_counters(engine.model.module, persistent=False)
    job.train(2)
    assert re.search("e_score_correction_bias of layer . differs between the replicas", warnings[0])


@pytest.mark.parametrize("zero", long_except([2, 3], 3))
def test_the_bytes_of_a_step_do_not_depend_on_the_size_of_the_experts(zero):
    def step_bytes(inner, **arguments):
        job = job_of(2, Model("same experts", inner), zero=zero, **arguments)
        job.train(1)
        before = sum(group.sent for group in job.groups.values())
        job.train(2)
        return sum(group.sent for group in job.groups.values()) - before

    one_matrix = WIDTH * 2048 * 4
    large = step_bytes(2048)
    assert large == pytest.approx(step_bytes(8), abs=64)  # The requests have seeds of varying length.
    assert large < one_matrix * 2
    assert step_bytes(2048, expert_slices=None) > one_matrix * 64


@pytest.mark.parametrize("point", long_except(["forward", "backward"], "backward"))
@pytest.mark.parametrize("microbatch", long_except([0, 2], 2))
def test_a_transient_nan_is_traced_to_the_rank_that_computed_it(point, microbatch):
    reference = job_of(1, Model())
    reference.train(2)
    job = job_of(3, Model())
    layer = 2 if microbatch == 0 else 3  # in its experts for another rank's microbatch, or in its own head
    job.train(2, [f"rank=2,step=2,at={point}:{microbatch},kind=nan,layer={layer}"])
    assert [(redo.cause, redo.rank) for redo in job.workers[0].session.redos] == [("transient", 2)]
    assert_same(job, reference)


def spoil(engine, *, backward=False):
    def hook(module, inputs, output):
        if not backward:
            return output * torch.nan
        output.register_hook(lambda gradient: gradient * torch.nan)
        return output

    for block in engine.model.module.blocks:
        block.experts[0].spoil.register_forward_hook(hook)


@pytest.mark.parametrize(("rank", "backward"), [(0, False), pytest.param(1, False, marks=pytest.mark.long), (2, True)])
def test_an_owner_that_always_computes_nans_is_blamed_instead_of_the_data(rank, backward):
    job = job_of(3, Model())
    spoil(job.engines[rank], backward=backward)
    with pytest.raises(DeviceFault):
        job.train(1)
    assert [(redo.cause, redo.rank) for worker in job.workers for redo in worker.session.redos] == [("device", rank)]


def test_a_nan_that_the_experts_compute_on_every_device_is_blamed_on_the_data():
    job = job_of(3, Model())
    for engine in job.engines:
        spoil(engine)
    with pytest.raises(JobFailed):
        job.train(1)
    assert [(redo.cause, redo.layer) for redo in job.workers[0].session.redos] == [("data", 1)]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"expert_slices": 0}, "expert_slices must be an integer of at least 1"),
        ({"expert_slices": 3}, "choose a divisor of the 4 experts"),
        ({"zero": 1}, "needs zero=2 or zero=3"),
        ({"stages": 2}, "needs a single stage"),
        ({"tensor_slices": 2}, "cannot be combined with tensor_parallel"),
        ({"mode": "neighbours"}, "incompatible with expert_slices"),
        ({"tensor_plan": None}, "no ep_plan names its experts"),
        ({"habit": "twice"}, "calls it several times"),
        ({"habit": "capacity"}, "as with a capacity limit"),
    ],
)
def test_an_unsupported_combination_is_refused_at_the_start(arguments, message):
    arguments = dict(arguments)
    with pytest.raises(ConfigError, match=message) as refusal:
        job_of(1, Model(arguments.pop("habit", "")), **arguments)
    assert "\n" not in str(refusal.value)


def test_what_would_change_the_sums_later_is_refused():
    with pytest.raises(ConfigError, match="more often or in another order"):
        job_of(2, Model("twice later")).train(1)
    with pytest.raises(ConfigError, match=r"changes blocks\.0\.experts\.1\.scale"):
        job_of(1, Model("attribute")).train(1)
    job = job_of(1, Model())
    job.engines[0].model.module.blocks[0].experts[0].up.register_hook(torch.zeros_like)
    with pytest.raises(ConfigError, match="up has a gradient hook"):
        job.engines[0].adjustments.record_for(1)


def test_the_remainder_of_the_slices_goes_to_other_ranks_in_each_layer():
    sizes = [[(stop - start) // 64 for start, stop in shard_experts(512, 8, 3, layer)] for layer in range(3)]
    assert sizes == [[3, 3, 2], [3, 2, 3], [2, 3, 3]]


def test_a_backward_pass_waits_for_recomputations_and_for_later_modules():
    request = partial(Request, counts=[], features=1, dtypes=[], autocast=None, seed=0, keeps_graph=True)
    requests = {rank: request(module=min(rank, 1), microbatch=5 - rank, forward_exchange=1) for rank in range(3)}
    assert [*served_next(requests)] == [2, 1]
    assert [*served_next(requests | {3: request(module=0, microbatch=6)})] == [3]


@pytest.mark.parametrize(
    ("counts", "slices"), [([], {}), ([[-1, 4], [1, 2], [7, 1], [8, 3]], {0: {-1: 4, 1: 2}, 3: {1: 1, 2: 3}})]
)
def test_a_request_arrives_with_its_counts(counts, slices):
    fields = {"module": 2, "microbatch": 5, "features": 8, "dtypes": ["bfloat16", "int64", "float32"], "autocast": None}
    fields |= {"seed": 2**63 - 1, "keeps_graph": True, "forward_exchange": 3}
    arrived = Request.decoded(Request(counts=np.array(counts, np.int64).reshape(-1, 2), **fields).encoded())
    assert {name: getattr(arrived, name) for name in fields} == fields
    assert arrived.by_slice(8, 4) == slices
    assert arrived.by_slice(8, 4, [1, 3]).keys() == slices.keys() - {0}


@pytest.mark.parametrize(
    ("ranks", "layout"),
    [pytest.param(2, {"zero": 2}, marks=pytest.mark.long), (4, {"stages": 2}), (2, {"tensor_parallel": 2})],
)
def test_a_balancing_bias_is_that_of_a_plain_loop_without_slices_too(ranks, layout, warnings):
    model = experts.add_counters(experts.make_model("deepseek_v3"))
    job = with_balancing(job_of(ranks, model, expert_slices=None, **layout), range(ranks))
    reference = with_balancing(job_of(1, model, expert_slices=None, tensor_slices=layout.get("tensor_parallel")), [0])
    assert_like_a_plain_loop(reference, 3, experts.balance)
    job.train(3)
    assert_same(job, reference)
    assert not [line for line in warnings if "replicas" in line]


def test_an_exchange_does_not_count_as_the_senders_time(monkeypatch):
    timer = LayerTimer(torch.device("cpu"))
    monkeypatch.setattr(timer, "now", iter([0.0, 5.0, 10.0, 11.0, 17.0, 18.0]).__next__)
    with timer.paused():  # in a round without a microbatch
        pass
    began = timer.begin()
    with timer.paused():
        pass
    timer.forward({1: 1.0}, began)
    assert timer.seconds() == {1: 2.0}
