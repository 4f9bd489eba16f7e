"""Optimizers, their hooks and schedulers see complete parameters in every layout. The ranks are threads."""

import copy
import math
from collections import defaultdict
from functools import cache, partial

import pytest
import torch
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.optim.lr_scheduler import LRScheduler, OneCycleLR
from torch.optim.optimizer import register_optimizer_step_post_hook

from holdfast.benchmarks.testing.final_state import differences, put_together
from holdfast.proto.errors import ConfigError
from holdfast.proto.messages.rank import Form, Participant, Source
from holdfast.proto.planning.plan import INITIAL_PARTITION, Partition, Stage
from holdfast.runtime.trainer import stage_norms, step_hooks
from holdfast.runtime.trainer.api import _label
from holdfast.runtime.trainer.layers.optimizers import NamedParameters, members_of
from holdfast.runtime.trainer.parallel.zero1_check import prove

from support.keeping import save
from support.threaded_job import ThreadedJob

pytestmark = pytest.mark.job
STEPS = 4
WORDS = torch.randint(64, (32, 3), generator=torch.Generator().manual_seed(0))
SLICED = {"tensor_slices": 2, "tensor_plan": {"blocks.*.up": "colwise", "blocks.*.down": "rowwise"}}
LAYOUTS = {
    "ZeRO1": (3, {"zero": 1}),
    "ZeRO2": (2, {"zero": 2}),
    "ZeRO3": (3, {"zero": 3}),
    "TP2xDP2": (4, {"tensor_parallel": 2}),
    "TP2xZeRO3": (4, {"tensor_parallel": 2, "zero": 3}),
    "TP2xPP2": (4, {"tensor_parallel": 2, "stages": 2, "split": [1, 3]}),
    "PP2xZeRO1": (4, {"zero": 1, "stages": 2, "split": [3, 1]}),
    "PP2": (2, {"stages": 2}),
}


class Block(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.up = nn.Linear(8, inner)
        self.down = nn.Linear(inner, 8)
        self.unused = nn.Parameter(torch.ones(3, 5))
        self.average = nn.Parameter(torch.zeros(8, inner), requires_grad=False)

    def forward(self, hidden):
        return hidden + self.down(self.up(hidden).tanh())


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Embedding(64, 8)
        self.blocks = nn.ModuleList([Block(16384), Block(128)])  # ZeRO shards only the first one's gradients.
        self.head = nn.Linear(8, 64)
        self.head.weight = self.embed.weight

    def forward(self, words):
        hidden = self.embed(words)
        for block in self.blocks:
            hidden = block(hidden)
        return self.head(hidden)


def loss(logits, target):
    return nn.functional.cross_entropy(logits.flatten(0, 1).float(), target.flatten())


def muon_with_adamw(parameters):
    hidden = {p: name.startswith("blocks") and p.ndim == 2 for name, p in parameters.named_parameters()}
    return (
        torch.optim.Muon([p for p in hidden if hidden[p]], ns_steps=1),
        torch.optim.AdamW([p for p in hidden if not hidden[p]], eps=1e-4),
    )


def by_fan_in(parameters):
    """Adagrad creates its state at once."""
    groups = [{"params": [p], "lr": 0.1 / p.shape[-1] ** 0.5} for p in parameters]
    return torch.optim.Adagrad(groups, initial_accumulator_value=1e-3)


class ByFanOut(LRScheduler):
    def get_lr(self):
        return [group["lr"] * (1 - len(group["params"][0]) ** -0.5) for group in self.optimizer.param_groups]


class Marked(torch.optim.Optimizer):
    """Takes each parameter's algorithm and rate from its attributes."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.01})

    def step(self):
        for p in (p for p in self.param_groups[0]["params"] if p.grad is not None):
            p.data -= p.rate * (p.grad / p.grad.norm() if p.normalized else p.grad)


def marked(parameters):
    for name, parameter in parameters.named_parameters():
        parameter.rate = 0.01 * parameter.ndim
        parameter.normalized = "down" in name
    return Marked(parameters)


def add_hooks(model, optimizer):
    """They reach parameters through the model and through the groups, combine them, and use the optimizer's state."""

    def before(optimizer, args, kwargs):
        model.embed.weight.grad[:8] = 0
        for block in model.blocks:
            nn.utils.clip_grad_norm_(block.parameters(), 0.1)

    @torch.no_grad()
    def after(optimizer, args, kwargs):
        for block in model.blocks:
            block.up.weight.data = nn.functional.normalize(block.up.weight + 0.1 * block.down.weight.T, dim=0)
            block.average.lerp_(block.down.weight.to(block.average.dtype), 0.5)
        for parameter in (p for group in optimizer.param_groups for p in group["params"] if p.ndim == 2):
            for name in optimizer.state[parameter].keys() & {"exp_avg", "momentum_buffer"}:
                optimizer.state[parameter][name] -= optimizer.state[parameter][name].mean(0)

    optimizer.register_step_pre_hook(before)
    optimizer.register_step_post_hook(after)


MUON = {"optimizer": muon_with_adamw, "scheduler": partial(OneCycleLR, max_lr=0.01, total_steps=9)}
SCRIPTS = {
    "Muon": MUON,
    "Adafactor": {"optimizer": torch.optim.Adafactor},
    "shapes": {"optimizer": by_fan_in, "scheduler": ByFanOut},
    "attributes": {"optimizer": marked},
    "hooks": {"optimizer": partial(torch.optim.AdamW, eps=1e-4)},
    "Muon, hooks, masters": MUON | {"dtype": torch.bfloat16, "master_weights": True},
}
SHORT = {
    *(("Muon", layout) for layout in ("ZeRO1", "TP2xPP2")),
    *(("hooks", layout) for layout in ("PP2xZeRO1", "TP2xZeRO3")),
    ("Adafactor", "TP2xDP2"),
    ("shapes", "TP2xZeRO3"),
    ("attributes", "ZeRO2"),
    ("Muon, hooks, masters", "TP2xZeRO3"),
}


def job_of(script, ranks=1, layout=(), **more):
    data = torch.utils.data.TensorDataset(WORDS[:, :-1], WORDS[:, 1:])
    arguments = {"model": Model(), "loss": loss, "data": data, "shuffle": False, "stages": 1, **SLICED}
    arguments |= SCRIPTS[script] | dict(layout) | more
    job = ThreadedJob(ranks, "exact", microbatch_size=2, microbatches=4, **arguments)
    hook(script, job.engines)
    return job


def hook(script, engines):
    for engine in engines if "hooks" in script else ():
        add_hooks(engine.model.module, members_of(engine.state.optimizer)[0])


def state_of(job):
    entries = [entry for engine in job.engines for entry in engine.entries()]
    return put_together((_label(entry, divided=True), entry.tensor) for entry in entries)


@cache
def alone(script):
    job = job_of(script)
    job.train(STEPS)
    return job


def assert_bits_of_one_rank(job, script):
    assert differences(state_of(job), state_of(alone(script))) == []
    assert job.engines[0].report.lr == alone(script).engines[0].report.lr


@pytest.mark.parametrize("script", list(SCRIPTS)[:-1])
def test_one_rank_computes_what_plain_pytorch_computes(script):
    model = Model()
    initial = copy.deepcopy(model.state_dict())
    made = SCRIPTS[script]["optimizer"](NamedParameters({p: n for n, p in model.named_parameters() if p.requires_grad}))
    stepped = list(made) if isinstance(made, tuple) else [made]
    if "hooks" in script:
        add_hooks(model, made)
    if "scheduler" in SCRIPTS[script]:
        stepped += [SCRIPTS[script]["scheduler"](optimizer) for optimizer in stepped]
    for batch in WORDS.chunk(STEPS):
        model.zero_grad()
        loss(model(batch[:, :-1]), batch[:, 1:]).backward()
        for each in stepped:
            each.step()
    for name, found in alone(script).engines[0].model.module.named_parameters():
        expected = model.get_parameter(name)
        assert (found - expected).norm() <= 0.01 * (expected - initial[name]).norm(), name


@pytest.mark.parametrize(
    ("script", "layout"),
    [pytest.param(s, name, marks=() if (s, name) in SHORT else pytest.mark.long) for s in SCRIPTS for name in LAYOUTS],
)
def test_every_layout_has_the_bits_of_one_rank_through_a_kill_in_the_update(script, layout, host):
    job = job_of(script, *LAYOUTS[layout], manager_socket=host.manager_socket)
    job.train(STEPS, ["rank=1,step=3,at=optimizer"])
    assert job.dead == {1}
    job.leave()
    job.recover()
    hook(script, job.engines[1:2])
    job.train(STEPS)
    assert_bits_of_one_rank(job, script)


def test_owners_share_the_state_and_reserve_memory_for_it():
    job = job_of("Muon", *LAYOUTS["TP2xZeRO3"])
    expected = [{(e.name, e.tensor.shape) for e in engine.future_entries(at_most=True)} for engine in job.engines]
    job.train(1)
    for engine, reserved in zip(job.engines, expected, strict=True):
        owned = {(e.name, e.tensor.shape) for e in engine.entries() if e.state == "momentum_buffer"}
        assert len(owned) == 1
        assert owned <= reserved


@pytest.mark.parametrize("layout", ["ZeRO1", "TP2xDP2", "TP2xZeRO3"])
def test_hooks_release_the_tensors_that_they_have_finished_with(layout, monkeypatch):
    def clamp(model, *_):
        storages = []
        for parameter in (module.weight for block in model.blocks for module in (block.up, block.down)):
            parameter.data.clamp_(-9, 9)
            parameter.grad.clamp_(-9, 9)
            storages += [StorageWeakRef(tensor.untyped_storage()) for tensor in (parameter.data, parameter.grad)]
        alive.append(sum(not storage.expired() for storage in storages))

    alive = []
    alone("hooks")
    monkeypatch.setattr(step_hooks, "KEPT_BYTES", 0)
    job = job_of("hooks", *LAYOUTS[layout])
    for engine in job.engines:
        engine.state.optimizer.register_step_pre_hook(partial(clamp, engine.model.module))
    job.train(STEPS)
    assert_bits_of_one_rank(job, "hooks")
    assert max(alive) <= 4


@pytest.mark.parametrize(
    "reset",
    [
        lambda optimizer: optimizer.state.clear(),
        lambda optimizer: [optimizer.state.pop(p, None) for p in optimizer.param_groups[0]["params"]],
        lambda optimizer: setattr(optimizer, "state", defaultdict(dict)),
    ],
    ids=["clear", "pop", "assign"],
)
def test_a_hook_may_reset_the_optimizers_state(reset):
    jobs = [job_of("Adafactor", 2, zero=1, optimizer=partial(torch.optim.SGD, momentum=share)) for share in (0.9, 0)]
    for engine in jobs[0].engines:
        engine.state.optimizer.register_step_post_hook(lambda optimizer, *_: reset(optimizer))
    for job in jobs:
        job.train(2)
    assert differences(*map(state_of, jobs)) == []


def test_a_hook_on_one_rank_reads_the_weights_that_it_has_swapped_in(monkeypatch):
    @torch.no_grad()
    def evaluate(*_):
        weights = list(job.engines[0].model.module.parameters())
        saved = [weight.clone() for weight in weights]
        for weight in weights:
            weight.fill_(7)
        seen.update(value for weight in weights for value in weight.unique().tolist())
        for weight, value in zip(weights, saved, strict=True):
            weight.copy_(value)

    seen = set()
    monkeypatch.setattr(step_hooks, "KEPT_BYTES", 0)
    job = job_of("shapes", 2, zero=3)
    job.engines[0].state.optimizer.register_step_post_hook(evaluate)
    job.train(STEPS)
    assert seen == {7}
    assert_bits_of_one_rank(job, "shapes")


def test_a_hook_may_read_weights_on_one_rank_only():
    job = job_of("Muon", *LAYOUTS["TP2xZeRO3"])
    engine = job.engines[2]
    seen = {}
    last = members_of(engine.state.optimizer)[-1]
    last.register_step_post_hook(lambda *_: seen.update(copy.deepcopy(engine.model.module.state_dict())))
    job.train(STEPS)
    assert_bits_of_one_rank(job, "Muon")
    assert differences(seen, alone("Muon").engines[0].model.module.state_dict()) == []


def test_hooks_that_watch_gradients_change_no_bit_in_a_pipeline(caplog):
    def drop_nonfinite(model, optimizer, *_):
        if not all(p.grad.isfinite().all() for p in model.parameters() if p.grad is not None):
            optimizer.zero_grad()

    def watched(parameters):
        parameters[0].register_hook(seen.append)
        return SCRIPTS["Adafactor"]["optimizer"](parameters)

    seen = []
    job = job_of("Adafactor", *LAYOUTS["PP2"], optimizer=watched)
    for engine in job.engines:
        engine.state.optimizer.register_step_pre_hook(partial(drop_nonfinite, engine.model.module))
    job.train(STEPS)
    assert_bits_of_one_rank(job, "Adafactor")
    assert seen
    assert "has a gradient hook" in caplog.text


def own_parameters(model, optimizer):
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def clip_by_hand(parameters, limit):
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    total = sum(gradient.norm() ** 2 for gradient in gradients) ** 0.5
    for gradient in gradients:
        gradient.data *= (limit / total).clamp(max=1)


def clip_by_a_number(parameters, limit):
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    total = sum(gradient.norm().item() ** 2 for gradient in gradients) ** 0.5
    for gradient in gradients:
        gradient.mul_(min(1.0, limit / total))


def scale_by_a_constant(parameters, limit):
    for gradient in (parameter.grad for parameter in parameters if parameter.grad is not None):
        assert math.isfinite(gradient.norm().item())
        gradient.mul_(limit**0.5)


def clip_each_by_a_number(parameters, limit):
    for gradient in (parameter.grad for parameter in parameters if parameter.grad is not None):
        gradient.div_(max(1.0, gradient.norm().item() / limit))


def clip_each(parameters, limit):
    parameters = list(parameters)
    nn.utils.get_total_norm([parameter.grad for parameter in parameters if parameter.grad is not None]).item()
    nn.utils.clip_grad_value_(parameters, limit, foreach=True)
    for parameter in parameters:
        nn.utils.clip_grad_norm_(parameter, limit)


def clipping_job(ranks, layout, clip, parameters):
    job = job_of("Adafactor", ranks, layout)
    for engine in job.engines:
        model = engine.model.module
        engine.state.optimizer.register_step_pre_hook(
            lambda optimizer, *_, model=model: clip(parameters(model, optimizer), 1e-3) and None
        )
    return job


@pytest.mark.parametrize("parameters", [own_parameters, lambda model, _: model.parameters()])
@pytest.mark.parametrize(
    "clip", [nn.utils.clip_grad_norm_, partial(nn.utils.clip_grad_norm_, foreach=True), clip_by_hand, clip_by_a_number]
)
def test_a_hook_that_clips_by_the_norm_of_its_stage_is_refused(clip, parameters):
    with pytest.raises(ConfigError, match="clip with clip_norm="):
        clipping_job(*LAYOUTS["PP2"], clip, parameters).train(1)


@pytest.mark.parametrize("clip", [clip_each, clip_each_by_a_number, scale_by_a_constant])
def test_a_hook_may_log_the_norm_and_clip_each_parameter_in_a_pipeline(clip, caplog):
    stage_norms._warn_of_number.cache_clear()
    jobs = [clipping_job(*layout, clip, lambda model, _: model.parameters()) for layout in ((1, {}), LAYOUTS["PP2"])]
    for job in jobs:
        job.train(STEPS)
    assert differences(*map(state_of, jobs)) == []
    assert ("scales gradients by a number" in caplog.text) == (clip is not clip_each)


def test_a_hook_that_combines_stages_is_refused():
    def normalize(model, *_):
        total = nn.utils.get_total_norm(model.parameters())
        for parameter in model.parameters():
            parameter.data /= total

    job = job_of("Adafactor", *LAYOUTS["PP2"])
    for engine in job.engines:
        engine.state.optimizer.register_step_pre_hook(partial(normalize, engine.model.module))
    with pytest.raises(ConfigError, match="parameters of another pipeline stage"):
        job.train(1)


@pytest.mark.parametrize("compiled", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_global_hook_sees_complete_parameters_and_no_trial(compiled):
    measure = torch.compile(lambda p: p.sum(0), backend="eager") if compiled else lambda p: p.sum(0)
    seen = []
    with register_optimizer_step_post_hook(lambda made, *_: seen.append(measure(made.param_groups[0]["params"][0]))):
        for zero in (0, 3):
            job_of("Adafactor", zero=zero, optimizer=torch.optim.AdamW).train(1)
    assert torch.equal(*seen)


@pytest.mark.parametrize("script", ["Muon", pytest.param("Adafactor", marks=pytest.mark.long)])
def test_a_job_is_resized_and_resumes_in_another_layout(script, host, tmp_path):
    job = job_of(script, 4, {"tensor_parallel": 2, "zero": 1}, manager_socket=host.manager_socket)
    members = tuple(Participant(rank, 0, 0, Source("snapshot")) for rank in range(4))
    staged = Partition(2, (Stage(1, (0, 1), (4, 4)), Stage(3, (2, 3), (4, 4))))
    job.train(1)
    for now, before in ((staged, INITIAL_PARTITION), (Partition(3), staged)):
        step = job.leave()
        job.enter(Form(job.generation + 1, members, step, partition=now, kept=before))
        job.train(step + 1)
    checkpoint = save(host.manager_socket, job.leave(), 4, tmp_path)
    for layout in ("ZeRO3", "TP2xPP2"):
        resumed = job_of(script, *LAYOUTS[layout], resume=3, checkpoint=checkpoint)
        resumed.train(STEPS)
        assert_bits_of_one_rank(resumed, script)
    if script == "Muon":
        longer = job_of(script, resume=3, checkpoint=checkpoint, scheduler=partial(MUON["scheduler"], total_steps=99))
        items = longer.engines[0].state.scheduler.state_dict()["of_groups"]
        assert [(item["state"]["total_steps"], item["state"]["last_epoch"]) for item in items] == [(99, 3)] * 2


def test_a_layer_function_may_have_no_parameter_for_one_optimizer():
    def optimizers(parameters):
        named = parameters.named_parameters()
        return [
            torch.optim.Muon([(name, p) for name, p in named if name == "1.weight"]),
            torch.optim.Adagrad([(name, p) for name, p in named if name != "1.weight"]),
        ]

    arguments = dict.fromkeys(("model", "scheduler", *SLICED)) | {"optimizer": optimizers}
    arguments["layers"] = [partial(nn.Embedding, 64, 8), partial(nn.Linear, 8, 64, bias=False)]
    jobs = [job_of("Muon", **arguments), job_of("Muon", 4, stages=2, zero=1, **arguments)]
    jobs.append(job_of("Muon", 2, zero=3, **arguments))
    for job in jobs:
        job.train(2)
        assert differences(state_of(job), state_of(jobs[0])) == []


class Mixed(torch.optim.Optimizer):
    def __init__(self, params, lr=0.01, max_norm=None):
        super().__init__(params, {"lr": lr, "max_norm": max_norm})

    def step(self):
        for group in self.param_groups:
            if group["max_norm"] and group["params"]:
                nn.utils.clip_grad_norm_(group["params"], group["max_norm"])
            for p in group["params"]:
                is_normed = self.state[p].get("normed") or getattr(p, "rule", "") == "normed"
                p.data -= group["lr"] * p.grad / (p.grad.norm() if is_normed else 1)


def test_parameters_that_choose_their_rule_by_a_flag_or_an_attribute_are_tested_separately():
    plain, flagged, marked = parameters = [nn.Parameter(torch.ones(4, 4)) for _ in range(3)]
    optimizer = Mixed(parameters)
    optimizer.state[flagged]["normed"] = True
    plain.rule = flagged.rule = "plain"
    marked.rule = "normed"
    assert prove(optimizer).indivisible == {flagged, marked}


def test_an_optimizer_that_clips_only_large_gradients_together_is_refused():
    with pytest.raises(ConfigError, match="without the other parameters"):
        prove(Mixed([nn.Parameter(torch.ones(4, 4))], max_norm=100))


def anchored(parameters):
    optimizer = torch.optim.SGD(parameters)
    optimizer.state.update({parameter: {"anchor": parameter.detach().clone()} for parameter in parameters})
    return optimizer


@pytest.mark.parametrize(
    ("optimizer", "message"),
    [
        (lambda p: [torch.optim.SGD(p), torch.optim.AdamW(p[:1])], "embed.weight is in two optimizers"),
        (lambda p: [torch.optim.SGD(p), torch.optim.AdamW([])], "empty parameter list"),
        (lambda p: [], "has none of the parameters"),
        (anchored, "copies embed.weight when it is created"),
    ],
)
def test_what_cannot_match_plain_pytorch_is_refused_at_the_start(optimizer, message):
    with pytest.raises(ConfigError, match=message):
        job_of("Adafactor", zero=3, optimizer=optimizer)


def test_a_gradient_mask_covers_all_uses_of_a_tied_weight_and_gets_a_warning_on_a_slice(caplog):
    def masked(parameters):
        for parameter in parameters:
            parameter.register_hook(lambda gradient: gradient.index_fill(0, torch.tensor(0), 0))
        return torch.optim.SGD(parameters, lr=0.1)

    job = job_of("Adafactor", zero=3, optimizer=masked)
    job.engines[0].adjustments.record_for(1)
    job.train(1)
    changed = (state_of(job)["0.embed.weight"] != Model().embed.weight).any(1)
    assert changed.tolist() == [False] + [True] * 63
    assert sum("gradient hook" in text for text in caplog.messages) == 1
    job_of("Adafactor", 2, tensor_parallel=2, optimizer=masked)
    assert "only this rank's tensor-parallel slice" in caplog.text
