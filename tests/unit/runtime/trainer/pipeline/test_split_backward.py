"""A split backward pass gives autograd's bits, and postpones exactly the weights that one product uses."""

import gc
import weakref
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.checkpoint import CheckpointPolicy, checkpoint, create_selective_checkpoint_contexts

from holdfast import ConfigError
from holdfast.examples.model import Block, DecoderConfig
from holdfast.proto.planning.planner import grid_plan
from holdfast.runtime.trainer.comm.shares import SocketShares
from holdfast.runtime.trainer.parallel import grad_buckets
from holdfast.runtime.trainer.parallel.grad_reducer import GradientReducer
from holdfast.runtime.trainer.pipeline.split_backward import SplitBackward

WIDTH = 48


class Overwrites(torch.autograd.Function):
    """Like a fused kernel, it writes its result into the gradient that it receives, and autograd does not see that."""

    @staticmethod
    def forward(ctx, x):
        return x * 3

    @staticmethod
    def backward(ctx, gradient):
        gradient.data.mul_(3)
        return gradient


@torch.library.custom_op("split_backward::triple", mutates_args=())
def triple(x: torch.Tensor) -> torch.Tensor:
    return x * 3


triple.register_autograd(Overwrites.backward)


class Recomputes(torch.autograd.Function):
    """Like a reversible block, it runs a backward pass of its own, to weights that the graph does not show."""

    @staticmethod
    def forward(ctx, x, module):
        ctx.module = module
        ctx.save_for_backward(x)
        return module(x)

    @staticmethod
    def backward(ctx, gradient):
        x = ctx.saved_tensors[0].detach().requires_grad_()
        with torch.enable_grad():
            ctx.module(x).backward(gradient)
        return x.grad, None


class Model(nn.Module):
    def __init__(self, forward):
        super().__init__()
        torch.manual_seed(0)
        self.a, self.b, self.c = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH, bias=False), nn.Linear(WIDTH, WIDTH)
        self.matrix = nn.Parameter(torch.randn(WIDTH, WIDTH))
        self.block = Block(DecoderConfig(dim=WIDTH, layers=1, heads=2, dropout=0.1))
        self.register_buffer("memory", torch.randn(5, WIDTH))
        self.forward = partial(forward, self)


def overwritten(m, x, kernel=Overwrites.apply):
    early = kernel(m.a(x))
    return (m.b(x) + early).sin()


def selective(m, x):
    def keep_products(context, operator, *args, **kwargs):
        is_product = operator is torch.ops.aten.mm.default
        return CheckpointPolicy.MUST_SAVE if is_product else CheckpointPolicy.PREFER_RECOMPUTE

    contexts = partial(create_selective_checkpoint_contexts, keep_products)
    return checkpoint(m.block, x, use_reentrant=False, context_fn=contexts)


def offloaded(m, x):
    with torch.autograd.graph.save_on_cpu():
        return m.b(m.a(x))


def offloaded_once(m, x):
    with torch.autograd.graph.saved_tensors_hooks(lambda tensor: [tensor.detach()], list.pop):
        y = m.a(x)
    return m.b(y)


def hooked_product(m, x):
    m.a.register_backward_hook(lambda _, gradients, __: tuple(gradient.clamp(-1, 1) for gradient in gradients))
    return m.b(m.a(x[0]))


def hooked_module(m, x):
    def clip(module, *_):
        module.weight.grad.clamp_(-1, 1)

    m.b.register_full_backward_hook(clip)
    return m.b(m.a(x))


def hooked_weight(m, x):
    m.a.weight.register_hook(lambda gradient: gradient * m.memory[0])
    return m.b(m.a(x))


def hooked_bias(m, x):
    def scale(bias):
        bias.grad.div_(m.b.weight.grad.norm())

    m.a.bias.register_post_accumulate_grad_hook(scale)
    return m.b(m.a(x))


def penalty(m, x):
    y = m.b(m.a(x).tanh())
    return m.c(y + torch.autograd.grad(y.sum(), x, create_graph=True)[0])


CASES = {  # the forward, and how many weights are postponed
    "a block": (lambda m, x: m.block(x), 7),
    "a checkpoint": (lambda m, x: checkpoint(m.block, x, use_reentrant=False), 7),
    "nested checkpoints": (
        lambda m, x: checkpoint(lambda x: m.a(checkpoint(m.block, x, use_reentrant=False)), x, use_reentrant=False),
        8,
    ),
    "a selective checkpoint": (selective, 7),
    "a reentrant checkpoint": (lambda m, x: m.a(checkpoint(m.block, x, use_reentrant=True)), 0),
    "saved tensors on the host": (offloaded, 2),
    "a compiled block": (lambda m, x: m.a(torch.compile(m.block, backend="aot_eager")(m.b(x))), 2),
    "one weight three times": (lambda m, x: m.b(m.a(m.a(m.a(x)))), 1),
    "a weight in a penalty": (lambda m, x: m.b(m.a(x)) + m.b.weight.square().sum(), 1),
    "a gradient in the forward": (penalty, 1),
    "an input with gaps": (lambda m, x: m.b(m.a(x.transpose(0, 1)[::2]).transpose(0, 1)), 2),
    "a matrix that is not transposed": (lambda m, x: x @ m.matrix, 1),
    "a scaled product": (lambda m, x: torch.addmm(m.a.bias, x[0], m.matrix, alpha=2), 0),
    "a slice of a weight": (lambda m, x: F.linear(x, m.a.weight[:8]), 0),
    "a result that is modified in place": (lambda m, x: m.b(m.a(x).relu_()).mul_(2), 2),
    "a buffer as the input": (lambda m, x: x[:, :5] * m.a(m.memory) * m.b(m.memory), 1),
    "a kernel that overwrites its gradient": (overwritten, 2),
    "such a kernel as a custom operator": (partial(overwritten, kernel=triple), 2),
    "a real weight in a complex product": (lambda m, x: m.a((torch.fft.fft(x) @ m.matrix.cfloat()).abs()), 1),
    "a backward pass inside the backward pass": (lambda m, x: Recomputes.apply(m.a(x).float(), m.b), 1),
    "saved tensors that can be read only once": (offloaded_once, 1),
    "a hook on a product's gradients": (hooked_product, 1),
    "a module's hook that clips its weight's gradient": (hooked_module, 0),
    "a weight's hook that reads what the next forward changes": (hooked_weight, 0),
    "a hook that reads another weight's gradient": (hooked_bias, 0),
}


def passes(forward, dtype, *, split):
    """Return the gradients of an input and of all parameters, and the number of postponed weights."""
    model = Model(forward)
    x = torch.randn(2, 16, WIDTH, requires_grad=True)
    with torch.autocast("cpu", dtype=dtype, enabled=dtype is not None):
        y = model(x.view_as(x))
    gradient = torch.randn_like(y)
    found = SplitBackward.of([y]) if split else SplitBackward()
    if postponed := len(found.nodes):
        found.run([y], [gradient], model.parameters())
        assert all(parameter.grad is None for parameter in model.parameters())
        sent = x.grad.clone()
        model.memory.add_(1)
        found.restore()
        found.finish()
        assert torch.equal(sent, x.grad)
    else:
        y.backward(gradient)
    return [x.grad, *(parameter.grad for parameter in model.parameters())], postponed


@pytest.mark.filterwarnings("ignore:Using a non-full backward hook", "ignore:Casting complex values")
@pytest.mark.parametrize("dtype", [None, torch.bfloat16])
@pytest.mark.parametrize("case", CASES)
def test_every_gradient_has_the_bits_and_the_strides_of_one_pass(case, dtype):
    forward, expected = CASES[case]
    plain, _ = passes(forward, dtype, split=False)
    split, postponed = passes(forward, dtype, split=True)
    assert postponed == expected
    torch.testing.assert_close(split, plain, rtol=0, atol=0, check_stride=True)


def test_a_checkpoint_is_recomputed_once_and_only_the_operands_stay_in_memory():
    model, inner = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Sigmoid(), nn.Linear(8, 4)), []
    model[1].register_forward_hook(lambda _, __, output: inner.append(weakref.ref(output.untyped_storage())))
    model[2].register_forward_hook(lambda _, __, output: inner.append(weakref.ref(output.untyped_storage())))
    y = checkpoint(model, torch.ones(2, 4, requires_grad=True), use_reentrant=False)
    split = SplitBackward.of([y])
    assert split.nbytes == 4 * (2 * 2 * (4 + 8) + 8 + 4)
    gc.disable()
    try:
        split.run([y], [torch.ones_like(y)], model.parameters())
        assert [storage() is not None for storage in inner] == [False, False, False, True]
        split.finish()
        assert [storage() is not None for storage in inner] == [False] * 4
    finally:
        gc.enable()


def test_an_operand_that_changes_between_the_halves_is_refused():
    y = nn.Linear(4, 4)(torch.ones(2, 4, requires_grad=True))
    split, gradient = SplitBackward.of([y]), torch.ones_like(y)
    split.run([y], [gradient], ())
    gradient.add_(1)
    with pytest.raises(ConfigError, match='pass schedule="1f1b"'):
        split.finish()


@pytest.mark.parametrize(("accumulate", "autocast", "stores"), [(1, False, 2), (4, False, 1), (1, True, 0)])
def test_w_computes_a_gradient_inside_the_sum(monkeypatch, accumulate, autocast, stores):
    def summed(*, is_split):
        model = Model(lambda m, x: m.block(x) @ m.matrix)
        plan = grid_plan(layers=1, stages=1, replicas=1, microbatches=4)
        reducer = GradientReducer(plan, 0, {0: [*model.parameters()]}, accumulate=accumulate)
        reducer.begin(SocketShares(None))
        for microbatch in range(4):
            with torch.autocast("cpu", enabled=autocast):
                loss = model(torch.randn(2, 5, WIDTH, requires_grad=True)).float().square().sum()
            split = SplitBackward.of([loss])
            if is_split:
                split.run([loss], [torch.ones(())], ())
                split.restore()
            destinations = reducer.destinations(microbatch, [0])
            with reducer.collecting(microbatch, [0]):
                split.finish(destinations) if is_split else loss.backward()
        return reducer.finish()

    def counted(gradient, view):
        in_place.append(is_in(gradient, view))
        return in_place[-1]

    in_place, is_in = [], grad_buckets._is_in
    expected = summed(is_split=False)
    monkeypatch.setattr(grad_buckets, "_is_in", counted)
    torch.testing.assert_close(summed(is_split=True), expected, rtol=0, atol=0)
    assert sum(in_place) == 7 * stores  # the block's matrices
