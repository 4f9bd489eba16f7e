"""An optimizer gives the bits of a plain loop, or is refused at the start. The ranks are threads."""

import random
from functools import partial

import pytest
import pytorch_optimizer
import torch
from torch import nn

from holdfast.benchmarks.testing.final_state import differences
from holdfast.proto.errors import ConfigError

from support.keeping import save
from support.optimizer_sweep import (
    LAYOUTS,
    STEPS,
    Model,
    assert_plain,
    every_optimizer,
    job_of,
    plain_weights,
    weights_of,
)
from support.variants import long_except

pytestmark = pytest.mark.job
UNDIVIDED = ["one rank", "replicas"]
DIVIDED = [name for name in LAYOUTS if name not in UNDIVIDED]
ADAN = partial(pytorch_optimizer.Adan, max_grad_norm=0.1)
SOAP = partial(pytorch_optimizer.SOAP, precondition_frequency=3)


class Clipping(torch.optim.Optimizer):
    """Clips each group, or each tensor, in every k-th step after a warm-up."""

    def __init__(self, params, limit=0.1, warmup=0, every=1, is_separate=False):
        super().__init__(params, {"lr": 0.01, "limit": limit, "warmup": warmup})
        self.every = every
        self.is_separate = is_separate
        self.calls = 0

    def step(self):
        self.calls += 1
        for group in self.param_groups:
            if self.calls > group["warmup"] and self.calls % self.every == 0:
                for together in group["params"] if self.is_separate else [group["params"]]:
                    nn.utils.clip_grad_norm_(together, group["limit"])
            for p in group["params"]:
                p.data -= group["lr"] * p.grad


class ByPosition(torch.optim.SGD):
    def step(self):
        for index, p in enumerate(self.param_groups[0]["params"]):
            p.data -= 0.01 * 0.9**index * p.grad


class Noisy(torch.optim.SGD):
    def step(self):
        for p in self.param_groups[0]["params"]:
            p.data -= 0.01 * (p.grad + torch.randn_like(p) * random.random())


COUPLED = {
    "Adan": ADAN,
    "AdaGC": pytorch_optimizer.AdaGC,
    "Prodigy": pytorch_optimizer.Prodigy,
    "D-Adaptation": pytorch_optimizer.DAdaptAdan,
    "D-Adaptation of AdaGrad": pytorch_optimizer.DAdaptAdaGrad,
    "AdamS": pytorch_optimizer.AdamS,
    "wrapped": lambda parameters: pytorch_optimizer.Lookahead(ADAN(parameters)),
    "second": lambda parameters: [torch.optim.SGD(parameters[:1]), ADAN(parameters[1:])],
    "large gradients": partial(Clipping, limit=1e5),
    "warm-up": partial(Clipping, warmup=2000),
    "period": partial(Clipping, every=37),
    "position": ByPosition,
}
REFUSALS = [(name, layout) for name in COUPLED for layout in DIVIDED]


@pytest.mark.parametrize(
    "case",
    long_except(REFUSALS, *((name, "stages") for name in COUPLED), ("Adan", "elastic"), ("AdamS", "zero1")),
    ids=str,
)
def test_an_optimizer_that_couples_parameters_is_refused_in_one_line(case):
    name, layout = case
    with pytest.raises(ConfigError, match=r"updates a parameter differently without .* choose an optimizer") as error:
        job_of(COUPLED[name], layout)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize("layout", long_except(UNDIVIDED, "replicas"))
def test_a_global_norm_counts_a_tied_weight_once(layout):
    job = job_of(ADAN, layout, Model(tied=True))
    job.train(3)
    torch.testing.assert_close(weights_of(job), plain_weights(ADAN, Model(tied=True), steps=3), rtol=0, atol=1e-7)


def by_module(parameters):
    groups = {}
    for name, parameter in parameters.named_parameters():
        groups.setdefault(name[:8].removesuffix("wei").removesuffix("bia"), []).append(parameter)
    return Clipping([{"params": listed} for listed in groups.values()])


@pytest.mark.parametrize("layout", long_except(["stages", "interleaved", "elastic"], "stages"))
def test_coupled_parameters_of_one_layer_are_accepted(layout):
    made = []
    job = job_of(lambda parameters: made.append(by_module(parameters)) or made[-1], layout)
    assert made[-1] is job.engines[-1].state.optimizer
    job.train(3)
    assert_plain(job, lambda listed: Clipping([{"params": listed[at : at + 4]} for at in (0, 4, 8)]))


def test_a_norm_over_all_groups_is_refused_even_if_each_group_is_in_one_stage():
    with pytest.raises(ConfigError, match="other stages"):
        job_of(lambda parameters: ADAN([{"params": [parameter]} for parameter in parameters]), "stages")


def test_an_optimizer_that_is_element_wise_only_during_its_warm_up_gets_complete_parameters():
    make = partial(Clipping, warmup=10, is_separate=True)
    job = job_of(make, "zero1")
    job.train(STEPS)
    assert_plain(job, make)


def test_a_random_optimizer_gets_a_warning_and_is_refused_for_a_weight_in_two_stages(caplog):
    job_of(Noisy, "stages")
    assert "Noisy draws random numbers" in caplog.text
    with pytest.raises(ConfigError, match=r"copies of blocks\.0\.down\.bias on different stages would drift apart"):
        job_of(Noisy, "stages", Model(tied=True))


class Stacking(torch.optim.SGD):
    def step(self):
        self.logged_norm = nn.utils.get_total_norm([p.grad for p in self.param_groups[0]["params"]])
        for listed in (group["params"] for group in self.param_groups):
            for p, update in zip(listed, torch.stack([p.grad for p in listed]).sign(), strict=True):
                p.data -= 0.01 * update


def test_an_optimizer_that_only_stacks_tensors_and_logs_a_norm_is_accepted_without_a_warning(caplog):
    def make(parameters):
        shapes = dict.fromkeys(p.shape for p in parameters)
        return Stacking([{"params": [p for p in parameters if p.shape == shape]} for shape in shapes])

    job = job_of(make, "stages")
    assert "Stacking" not in caplog.text
    job.train(2)
    assert_plain(job, make)


class Logging(Noisy):
    """Cannot be constructed from its settings, and changes its attributes."""

    def __init__(self, params, target):
        super().__init__(params)
        self.lines = target
        self.own = list(params)

    def step(self):
        self.lines.append(len(self.lines))
        for p in self.own:
            p.data *= 0.5
        super().step()


def test_the_check_changes_neither_random_numbers_nor_the_scripts_objects():
    lines = []
    states = []

    def make(parameters):
        optimizer = Logging(parameters, lines)
        optimizer.register_step_post_hook(lambda *_: lines.append("hook"))
        states.append((torch.get_rng_state(), random.getstate()))
        return optimizer

    job = job_of(make, "stages")
    assert lines == []
    assert torch.equal(states[-1][0], torch.get_rng_state())
    assert states[-1][1] == random.getstate()
    assert_plain(job, torch.optim.SGD)


def test_an_optimizer_that_cannot_be_tested_gets_a_warning_in_a_pipeline(caplog):
    class ByShape(torch.optim.SGD):
        def step(self):
            assert all(len(p) in (8, 32) for p in self.param_groups[0]["params"])
            super().step()

    job = job_of(ByShape, "stages")
    assert "ByShape does not run on example tensors" in caplog.text
    job.train(1)
    assert_plain(job, ByShape)


def test_soap_amplifies_the_order_of_a_sum_in_plain_pytorch():
    """One batch and two microbatches have the same gradient, apart from rounding."""
    initial = Model().blocks[0].up.weight

    def error(make):
        one, two = (plain_weights(make, steps=3, microbatches=count)["blocks.0.up.weight"] for count in (1, 2))
        return (one - two).norm() / (one - initial).norm()

    assert error(torch.optim.AdamW) < 1e-4
    assert error(SOAP) > 1e-2


def lookahead(parameters):
    return pytorch_optimizer.Lookahead(torch.optim.AdamW(parameters), k=2)


RECOVERED = {
    "AdamW": (torch.optim.AdamW, {}),
    "masters": (torch.optim.AdamW, {"master_weights": True}),
    "clipped": (partial(torch.optim.SGD, momentum=0.9, weight_decay=1.0), {"clip_norm": 0.1}),
    "Adafactor": (partial(torch.optim.Adafactor, weight_decay=0.1), {}),
    "SOAP": (SOAP, {}),
    "Lookahead": (lookahead, {}),
}
EXACT = ["replicas", "stages", "zero1", "zero2", "zero3", "stages, zero1", "interleaved"]
RECOVERIES = [
    (name, first, second)
    for name in RECOVERED
    for first, second in zip(EXACT, EXACT[1:] + EXACT[:1], strict=True)
    if name != "Lookahead" or "zero3" not in (first, second)
]


@pytest.mark.parametrize(
    "case", long_except(RECOVERIES, ("masters", "zero3", "stages, zero1"), ("SOAP", "stages", "zero1")), ids=str
)
def test_a_parameter_without_gradient_is_skipped_through_kills_and_a_resume(case, host, tmp_path):
    """The tower's state appears in step 3, which the first kill interrupts. Steps 5 and 6 do not use it."""
    name, first, second = case
    make, options = RECOVERED[name]
    width = 16 if name == "SOAP" else 8192  # ZeRO shards only large gradients.
    arguments = options | ({"dtype": torch.bfloat16} if name == "masters" else {})
    job = job_of(make, first, Model(width), manager_socket=host.manager_socket, **arguments)
    for fault in ("rank=1,step=3,at=applied", "rank=1,step=5,at=forward"):
        job.train(5, [fault])
        job.leave()
        job.recover()
    job.train(5)
    checkpoint = save(host.manager_socket, job.leave(), len(job.engines), tmp_path)
    resumed = job_of(make, second, Model(width), resume=5, checkpoint=checkpoint, **arguments)
    resumed.train(8)
    expected = plain_weights(make, Model(width), steps=8, **options)
    if name == "clipped":  # torch adds the norms in another order.
        torch.testing.assert_close(weights_of(resumed), expected, rtol=1e-6, atol=1e-8)
    else:
        assert differences(weights_of(resumed), expected) == []


@pytest.mark.long
@pytest.mark.parametrize("layout", ["stages", "zero1"])
@pytest.mark.parametrize("name", every_optimizer())
def test_no_optimizer_differs_silently(name, layout, caplog, record_property):
    make = every_optimizer()[name]
    try:
        expected = plain_weights(make, Model(16))
    except Exception:
        record_property("outcome", "does not run in a plain loop")
        return
    try:
        job = job_of(make, layout, Model(16))
    except ConfigError:
        record_property("outcome", "refused")
        return
    job.train(STEPS)
    is_random = "draws random numbers" in caplog.text
    record_property("outcome", "random" if is_random else "equal")
    assert is_random or differences(weights_of(job), expected) == []
