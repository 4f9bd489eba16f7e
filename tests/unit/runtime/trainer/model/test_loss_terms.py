"""A step of Trainer(model=...) has the gradients of plain torch, however many terms the model's loss has."""

import copy
import itertools
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import default_collate

from holdfast.runtime.trainer.loss_scaler import LossScaler

from support import zoo
from support.combinations import losses, plain_loop, program, table
from support.loss_terms import LOSSES, Net, assert_step_of, one_step, samples
from support.threaded_job import ThreadedJob, assert_equal
from support.variants import long_except

pytestmark = pytest.mark.job


@pytest.mark.parametrize("terms", LOSSES)
def test_microbatches_with_few_or_no_labels_give_the_step_of_one_large_batch(terms):
    model, data = Net(terms), samples()
    alone = one_step(copy.deepcopy(model), data, 1)
    assert_equal(one_step(copy.deepcopy(model), data, 4, stages=2), alone)
    assert_step_of(model(**default_collate(data))["loss"], model, alone)


def test_a_router_loss_counts_equally_for_each_microbatch_beside_padded_labels():
    model, data = zoo.build("mixtral", dropout=0.0), zoo.data("mixtral")[:6]
    data[2:4] = [sample | {"labels": torch.full_like(sample["labels"], -100)} for sample in data[2:4]]
    threaded = one_step(copy.deepcopy(model), data, 1)
    whole = model.train()(**default_collate(data))
    routers = [model(**default_collate(data[at : at + 2])).aux_loss for at in range(0, 6, 2)]
    assert_step_of(whole.loss + model.router_aux_loss_coef * (sum(routers) / 3 - whole.aux_loss), model, threaded)


SGD = partial(torch.optim.SGD, lr=0.1, momentum=0.9)
UNEQUAL = "each microbatch counts equally"


def weights_of(threaded):
    return {key[1]: weight for engine in threaded.engines for key, weight in engine.state.parameters.items()}


@pytest.mark.parametrize(
    "case",
    long_except(
        list(itertools.product(table.OF_TRAINER["loss"], ["float32", "float16", "dynamic scale"])),
        *((kind, "float32") for kind in table.OF_TRAINER["loss"]),
        ("gradient hooks", "float16"),
        ("attached", "dynamic scale"),
    ),
)
def test_each_kind_of_loss_equals_a_plain_loop_in_two_stages_of_two_replicas(case, warnings):
    kind, precision = case
    job = table.plainest("trainer", loss=kind, precision=precision, tokens=3000 if precision == "float32" else 18)
    options = program.trainer_data(job) | program.PRECISIONS.get(precision, {})
    threaded = ThreadedJob(
        4, "exact", model=program.model_of(job), optimizer=SGD, scheduler=program.scheduler_of, stages=2, **options
    )
    threaded.train(table.STEPS)
    expected = dict(plain_loop.train(job, [2] * table.STEPS).named_parameters())
    rounds = 1e-3 if precision == "float16" else 1e-6  # Only tied weights add their gradients in another order.
    torch.testing.assert_close(weights_of(threaded), expected, rtol=0, atol=rounds if kind == "two passes" else 0)
    assert [UNEQUAL in line for line in warnings] == [True] * (kind in losses.UNWEIGHTED)


class Attaching(nn.Linear):
    def __init__(self, kind):
        super().__init__(4, 4)
        self.kind = kind

    def forward(self, hidden):
        return losses.in_block(self.kind, super().forward(hidden))


@pytest.mark.parametrize(
    ("kind", "loss", "warning"),
    [
        ("attached", losses.mean, UNEQUAL),
        ("attached", lambda output, target: (losses.mean(output, target), 1), None),
        ("attached", losses.counted, "the autograd.Function Attach sees 1.67 times"),
        ("gradient hooks", losses.counted, "a gradient hook sees 1.67 times"),
        ("linear", losses.counted, None),
    ],
)
def test_a_list_of_layers_equals_a_plain_loop_or_gets_one_warning(kind, loss, warning, warnings):
    model = nn.Sequential(Attaching(kind), nn.Linear(4, 3))
    inputs = torch.randn(3, 2, 4)
    targets = torch.tensor([[0, 1], [2, -100], [1, 1]])
    data = torch.utils.data.TensorDataset(inputs.flatten(0, 1), targets.flatten())
    threaded = ThreadedJob(
        1,  # Other threads would register hooks too.
        "exact",
        layers=list(model),
        optimizer=SGD,
        data=data,
        loss=loss,
        microbatch_size=2,
        microbatches=3,
        shuffle=False,
    )
    threaded.train(1)
    for pair in zip(inputs, targets, strict=True):
        output = model(pair[0])
        (
            losses.counted(output, pair[1])[0] / 5 if loss is losses.counted else losses.mean(output, pair[1]) / 3
        ).backward()
    SGD(model.parameters()).step()
    if warning in (None, UNEQUAL):
        torch.testing.assert_close(threaded.engines[0].state.parameters[0, "weight"], model[0].weight)
    threaded.train(2)
    assert [warning in line for line in warnings] == [True] * (warning is not None)


def test_replicas_of_a_list_of_layers_are_warned_of_a_buffer_but_not_of_a_batch_norm(warnings):
    counting = nn.Linear(4, 4)
    counting.register_buffer("total", torch.zeros(()))
    counting.register_forward_pre_hook(
        lambda module, inputs: module.total.add_(inputs[0].detach().sum()).is_meta or None
    )
    data = [(row, row) for row in torch.randn(4, 4)]
    options = {"optimizer": SGD, "data": data, "loss": nn.MSELoss(), "microbatch_size": 2, "microbatches": 2}
    ThreadedJob(4, "exact", layers=[nn.BatchNorm1d(4), counting], stages=2, **options).train(2)
    assert ["the buffer total of layer 1 differs" in line for line in warnings] == [True]


@pytest.mark.parametrize("stages", [1, 2, 3])
def test_a_forward_pass_may_disable_its_adapter_for_reference_scores(stages):
    import peft

    class Preferences(nn.Module):
        def __init__(self):
            super().__init__()
            base = nn.Sequential(*(nn.Sequential(nn.Linear(4, 4), nn.Tanh()) for _ in range(2)))
            self.policy = peft.get_peft_model(
                base, peft.LoraConfig(r=2, target_modules=["0.0", "1.0"], init_lora_weights=False)
            )
            self.register_buffer("calls", torch.zeros((), dtype=torch.long), persistent=False)

        def forward(self, x):
            self.calls += 1  # Every stage runs this line.
            with torch.no_grad(), self.policy.disable_adapter():
                reference = self.policy(x)
            return -nn.functional.logsigmoid((self.policy(x) - reference).sum(1)).mean()

    model = Preferences()
    inputs = torch.randn(4, 4)
    data = [{"x": row} for row in inputs]
    threaded = ThreadedJob(stages, "exact", model=model, optimizer=SGD, data=data, microbatch_size=2, microbatches=2)
    optimizer = SGD([weight for weight in model.parameters() if weight.requires_grad])
    for step in (1, 2, 3):
        threaded.train(step)
        (loss := model(inputs)).backward()
        optimizer.step()
        optimizer.zero_grad()
        assert threaded.engines[0].report.loss == pytest.approx(loss.item(), rel=1e-5)
    assert all(weight.requires_grad for weight in weights_of(threaded).values())
    assert [engine.model.module.calls for engine in threaded.engines] == [6] * stages


def test_the_dynamic_scale_of_an_earlier_release_keeps_the_size_of_its_gradients():
    scaler = LossScaler("dynamic")
    scaler.load_state_dict({"scale": 8.0, "finite_steps": 3})
    assert scaler.scale_for(5000) == 8 * 4096
    scaler.update(True, 5000)
    scaler.load_state_dict(scaler.state_dict())
    assert scaler.scale_for(9) == 8 * 4096
