"""Holdfast's CUDA and NCCL calls, checked against the CUDA build of torch, which imports without a driver.

This shows that the names exist and take our arguments. It cannot show that they behave as expected. `make long-cuda`
installs that build.
"""

import inspect
import re
import subprocess
import sys

import pytest
import torch

from holdfast.runtime.base.device import backend
from holdfast.runtime.trainer.comm.backends import NcclBackends, backends_of, choose_transport

pytestmark = pytest.mark.skipif(torch.version.cuda is None, reason="needs the CUDA build of torch: run make long-cuda")
GPU = torch.device("cuda", 0)
NCCL_CLASSES = [name for name in ("ProcessGroupNCCL", "ProcessGroupNCCL2") if hasattr(torch._C._distributed_c10d, name)]


@pytest.mark.parametrize(
    "name", ["cudart", "default_generators", "init", "is_initialized", "current_device", "get_device_name"]
)
def test_the_device_module_has_the_names_that_holdfast_uses(name):
    assert torch.get_device_module(GPU) is torch.cuda
    assert hasattr(torch.cuda, name)


def test_memory_is_page_locked_with_the_arguments_that_the_bindings_take():
    runtime = torch._C._cudart
    assert runtime.cudaHostRegister.__doc__.partition("\n")[0].count("arg") == 3
    assert runtime.cudaHostUnregister.__doc__.partition("\n")[0].count("arg") == 1
    assert int(runtime.cudaError.success) == 0


def test_nccl_is_the_default_transport_of_a_gpu(monkeypatch):
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")
    name = choose_transport("auto", GPU, shared_device=False)
    assert isinstance(backends_of(name, "127.0.0.1"), NcclBackends)


@pytest.mark.skipif(torch.cuda.is_available(), reason="make gpu covers this on hardware")
def test_nccl_accepts_our_store_and_options_and_then_looks_for_a_gpu():
    """Without a driver the second backend's constructor ends the process."""
    code = """
import types, torch, torch.distributed as dist
from holdfast.runtime.trainer.comm.backends import NcclBackends
from holdfast.runtime.trainer.comm.route_store import RouteStore
torch.accelerator.current_stream = lambda: types.SimpleNamespace(device=torch.device("cuda", 1))
backends, store = NcclBackends(), RouteStore(lambda key, value: None)
prefixed = dist.PrefixStore("nccl2", store)
prefixed.set("id", b"1")
assert prefixed.multi_get(["id"]) == [b"1"]
print("creating", flush=True)
backends.create(store, 0, 2)
"""
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=300)
    assert ended.stdout == "creating\n", ended.stderr
    assert re.search("no GPUs found|no NVIDIA driver", ended.stderr), ended.stderr


@pytest.mark.parametrize("kind", NCCL_CLASSES)
@pytest.mark.parametrize("name", ["alltoall_base", "_allgather_base", "abort", "get_error"])
def test_nccl_has_the_methods_that_the_data_plane_calls(kind, name):
    assert inspect.isroutine(getattr(getattr(torch._C._distributed_c10d, kind), name))


def test_the_gpu_benchmark_can_ask_for_contexts():
    assert inspect.isroutine(torch._C._cuda_hasPrimaryContext)


@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a host without a GPU")
def test_a_cuda_build_without_a_gpu_trains_on_the_cpu():
    assert backend.choose_device(None, 0).device.type == "cpu"
    assert not backend.uses_gpu()


def test_the_fork_server_imports_its_modules_without_initializing_cuda():
    code = """
import torch
def refuse(): raise SystemExit("CUDA was initialized")
torch._C._cuda_init = torch._C._cuda_getDeviceCount = refuse
import holdfast, holdfast.runtime, holdfast.launcher.agent.torch_agent
holdfast.protect
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=300)
