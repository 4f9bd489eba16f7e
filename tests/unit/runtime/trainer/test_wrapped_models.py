"""Wrappers and state_dict() hooks change neither what is trained nor what is saved. The ranks are threads."""

import copy
from functools import partial

import pytest
import torch
from safetensors.torch import save_file
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper, offload_wrapper
from torch.nn.utils.parametrizations import weight_norm

from holdfast.ckpt import tensors
from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto.errors import ConfigError
from holdfast.runtime.trainer.layers import state as layer_state
from holdfast.runtime.trainer.model.saving import copied_state

from support.keeping import save
from support.threaded_job import ThreadedJob

pytestmark = pytest.mark.job

SLICED = {"tensor_parallel": 2, "tensor_plan": {"*.mlp.0": "colwise", "*.mlp.2": "rowwise"}}
LAYOUTS = {"stages": {"stages": 2}, "zero3": {"zero": 3}, "sliced": SLICED}
INPUTS, TARGETS = torch.randn(2, 8, 16, generator=torch.Generator().manual_seed(0))


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.mlp = nn.Sequential(nn.Linear(16, 32), nn.Tanh(), nn.Linear(32, 16))
        self.gate = nn.Linear(16, 16)
        self.register_buffer("seen", torch.zeros(16))
        self.register_buffer("alias", self.seen)

    def reset_parameters(self):
        self.seen.zero_()
        self.alias.zero_()
        nn.init.normal_(self.gate.bias)

    def forward(self, hidden):
        self.seen.copy_(self.gate.bias.detach())
        return self.gate(hidden) + self.mlp(hidden)


class Hiding(nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner
        self.register_state_dict_post_hook(hide)

    def forward(self, hidden):
        return self.inner(hidden)


def hide(module, state, prefix, metadata):
    for key in [key for key in state if key.startswith(prefix)]:
        state[key.replace("inner.", "")] = state.pop(key)


def drop_and_add(module, state, prefix, metadata):
    state[f"{prefix}fused"] = torch.cat([state.pop(f"{prefix}gate.bias"), state.pop(f"{prefix}seen")])


def hooked(block):
    block.register_state_dict_post_hook(drop_and_add)
    return block


def normed(block):
    weight_norm(block.gate)
    return block


def bare(block):
    return block


def model_of(wrap):
    torch.manual_seed(0)
    return nn.Sequential(wrap(Block()), wrap(Block()))


def job_of(model, ranks=2, **arguments):
    return ThreadedJob(
        ranks,
        "exact",
        keep_every=1,
        **{"layers" if isinstance(model, list) else "model": model},
        optimizer=partial(torch.optim.SGD, lr=0.1, momentum=0.9),
        loss=nn.functional.mse_loss,
        data=torch.utils.data.TensorDataset(INPUTS, TARGETS),
        microbatch_size=4,
        microbatches=2,
        **arguments,
    )


def plain(model, steps):
    model = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    for _ in range(steps):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(INPUTS), TARGETS).backward()
        optimizer.step()
    return model.state_dict()


def state_dict_of(job):
    model = job.engines[0].model
    with model.completed(job.workers[0].gatherer.collect()):
        return copied_state(model.module)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("wrap", [checkpoint_wrapper, offload_wrapper, Hiding, hooked, normed])
def test_the_state_dict_is_that_of_a_plain_loop_also_right_after_a_recovery(wrap, layout):
    arguments = LAYOUTS[layout]
    if wrap is Hiding and layout == "sliced":
        arguments = SLICED | {"tensor_plan": {"*.inner.mlp.0": "colwise", "*.inner.mlp.2": "rowwise"}}
    job = job_of(model_of(wrap), **arguments)
    job.train(2)
    job.dead = {0, 1}
    job.recover()
    torch.testing.assert_close(state_dict_of(job), plain(model_of(wrap), 2))


@pytest.mark.parametrize("split_at", [None, Block])
def test_compiled_blocks_are_trained_and_saved(split_at, host, tmp_path):
    model = model_of(partial(torch.compile, backend="eager"))
    job = job_of(model, 1, zero=3, split_at=split_at, manager_socket=host.manager_socket)
    job.train(2)
    found = state_dict_of(job)
    assert found.keys() == model.state_dict().keys()
    torch.testing.assert_close({unwrapped(key): found[key] for key in found}, plain(model_of(bare), 2))
    torch.testing.assert_close(tensors.load(save(host.manager_socket, job.leave(), 1, tmp_path)), found)


def test_a_buffer_may_be_removed_before_the_model_is_saved():
    job = job_of(model_of(bare), 1)
    job.train(1)
    del job.engines[0].model.module[0].alias
    assert state_dict_of(job).keys() == model_of(bare).state_dict().keys() - {"0.alias"}


def test_a_gradient_hook_on_the_meta_device_stays_with_its_weight():
    class Masked(Block):
        def __deepcopy__(self, memo):  # Each rank gets a copy, which would have no hooks.
            with torch.device("meta"):
                block = Masked()
            block.gate.weight.register_hook(torch.zeros_like)
            return block

    job = job_of(nn.Sequential(Masked(), Masked()), 1, zero=3)
    before = state_dict_of(job)
    job.train(1)
    after = state_dict_of(job)
    assert after["0.gate.weight"].equal(before["0.gate.weight"])
    assert not after["0.gate.bias"].equal(before["0.gate.bias"])


@pytest.mark.parametrize("split_at", [None, Block])
def test_wrappers_do_not_change_the_initial_weights_of_a_model_on_the_meta_device(split_at):
    with torch.device("meta"):
        models = [model_of(bare), model_of(checkpoint_wrapper)]
    states = [state_dict_of(job_of(model, 1, zero=3, split_at=split_at)) for model in models]
    torch.testing.assert_close(*states, rtol=0, atol=0)


def checkpoint_of(job, host, folder):
    job.train(2)
    return save(host.manager_socket, job.leave(), 2, folder)


@pytest.mark.parametrize(
    ("before", "after"), [(checkpoint_wrapper, bare), (bare, checkpoint_wrapper), (Hiding, Hiding)]
)
def test_a_checkpoint_is_exported_as_the_state_dict_and_resumes_with_other_wrappers(before, after, host, tmp_path):
    path = checkpoint_of(job_of(model_of(before), stages=2, manager_socket=host.manager_socket), host, tmp_path)
    torch.testing.assert_close(tensors.load(path), plain(model_of(before), 2))
    job = job_of(model_of(after), zero=3, resume=2, checkpoint=path)
    job.train(3)
    torch.testing.assert_close(state_dict_of(job), plain(model_of(after), 3))


def test_a_checkpoint_of_an_earlier_release_resumes_without_its_wrapped_buffers(host, tmp_path, monkeypatch, caplog):
    model = model_of(checkpoint_wrapper)
    with monkeypatch.context() as patched:
        patched.setattr(layer_state, "persistent_buffers", lambda module: [])
        job = job_of(model, stages=2, manager_socket=host.manager_socket)
        for engine in job.engines:
            del engine._origin["all_buffers"]
        path = checkpoint_of(job, host, tmp_path)
    job = job_of(model, stages=2, resume=2, checkpoint=path)
    job.train(3)
    assert "buffers that an earlier release did not save" in caplog.text
    torch.testing.assert_close(state_dict_of(job), plain(model, 3))


@pytest.mark.parametrize("wrap", [checkpoint_wrapper, Hiding])
def test_weights_from_a_file_are_found_under_the_keys_of_the_state_dict(wrap, tmp_path):
    saved = {key: value.clone() for key, value in plain(model_of(wrap), 1).items()}
    save_file(saved, tmp_path / "model.safetensors")
    job = job_of(model_of(wrap), zero=3, checkpoint=tmp_path / "model.safetensors")
    torch.testing.assert_close(state_dict_of(job), saved, rtol=0, atol=0)


def test_a_resume_adopts_the_slices_of_its_checkpoint_unless_the_script_decides(host, tmp_path):
    model = model_of(checkpoint_wrapper)
    first = job_of(model, **SLICED, manager_socket=host.manager_socket)
    resumed = partial(job_of, model, 1, resume=2, checkpoint=checkpoint_of(first, host, tmp_path))
    plan = SLICED["tensor_plan"]
    jobs = [resumed(tensor_plan=plan), resumed(tensor_plan=plan, tensor_slices=1), resumed()]
    assert [job.engines[0].config.slices for job in jobs] == [2, 1, 1]
    first.train(3)
    jobs[0].train(3)
    torch.testing.assert_close(state_dict_of(jobs[0]), state_dict_of(first), rtol=0, atol=0)


def add_count(module, state, prefix, metadata):
    state[f"{prefix}count"] = module.count


def count(module, inputs):
    module.count = torch.ones(())


class Secretive(Block):
    def named_parameters(self, *args, **kwargs):
        return (pair for pair in super().named_parameters(*args, **kwargs) if "gate" not in pair[0])


def test_a_tensor_that_a_recovery_would_lose_is_refused():
    model = model_of(bare)
    model[1].gate.register_buffer("count", None)
    model[1].gate.register_forward_pre_hook(count)
    with pytest.raises(ConfigError, match=r"1\.gate\.count, which only the forward creates"):
        job_of(model)
    del model[1].gate.count
    model[1].gate.count = torch.zeros(())
    model[1].gate.register_state_dict_post_hook(add_count)
    with pytest.raises(ConfigError, match=r"1\.gate\.count, which the forward changes"):
        job_of(model)
    with pytest.raises(ConfigError, match=r"gate\.weight of layer 1"):
        job_of([Block(), Secretive()])
