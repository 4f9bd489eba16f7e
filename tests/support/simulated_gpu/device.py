"""Registers the simulated GPU as `torch.sim`, with the part of torch.cuda's interface that torch and Holdfast use."""

import contextlib
import ctypes
import itertools
import os
import types

import torch

from .build import LIBRARY

NAME = "sim"
ALREADY_REGISTERED, NOT_REGISTERED = 712, 713  # CUDA's error codes

_library = ctypes.CDLL(os.environ[LIBRARY])
_library.sim_accessible.argtypes, _library.sim_accessible.restype = [ctypes.c_void_p], ctypes.c_void_p
_library.sim_pin.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_library.sim_bytes_to_host.restype = _library.sim_bytes_from_host.restype = ctypes.c_long
_library.sim_synchronizations.restype = _library.sim_bytes_waited_for.restype = ctypes.c_long
_library.sim_memory_used.restype = ctypes.c_long
_kernels, _numbers, _registrations = {}, itertools.count(), []


@ctypes.CFUNCTYPE(None, ctypes.c_long)
def _run_kernel(number):
    _kernels.pop(number)()


def launch(function, stream=None):
    """Queue a Python function as a kernel. It reaches device memory through `kernel_view`."""
    number = next(_numbers)
    _kernels[number] = function
    _library.sim_launch((stream or torch.accelerator.current_stream()).stream_id, _run_kernel, ctypes.c_long(number))


def kernel_view(tensor):
    """The bytes of a contiguous device tensor. The view does not keep the tensor alive."""
    if not tensor.nbytes:
        return memoryview(bytearray())
    return memoryview((ctypes.c_char * tensor.nbytes).from_address(_library.sim_accessible(tensor.data_ptr()))).cast(
        "B"
    )


def hang():
    """Queue a kernel that never ends on the current stream."""
    _library.sim_launch_endless_kernel(torch.accelerator.current_stream().stream_id)


def fail():
    """Queue a kernel after which every wait for the device raises torch.AcceleratorError."""
    _library.sim_launch_failing_kernel(torch.accelerator.current_stream().stream_id)


@contextlib.contextmanager
def lag(milliseconds):
    """Delay by this long every kernel that nothing waits for."""
    _library.sim_set_lag(milliseconds)
    try:
        yield
    finally:
        _library.sim_set_lag(20)


def contexts():
    """The indices of the devices that this process has used."""
    return {index for index in range(8) if _library.sim_contexts() >> index & 1}


def bytes_to_host():
    """The bytes that this process has copied from device memory to host memory."""
    return _library.sim_bytes_to_host()


def bytes_from_host():
    """The bytes that this process has copied from host memory to device memory."""
    return _library.sim_bytes_from_host()


def host_synchronizations(this_thread=False):
    """How often this process, or only this thread, has made a call that blocks until the device catches up."""
    return _library.sim_synchronizations(this_thread)


def bytes_waited_for():
    """The bytes of other streams' copies behind which the current stream's copies have queued."""
    return _library.sim_bytes_waited_for(torch.accelerator.current_stream().stream_id)


@contextlib.contextmanager
def copy_rate(bytes_per_s):
    """Limit the rate of each copy queue."""
    _library.sim_set_copy_rate(ctypes.c_long(bytes_per_s))
    try:
        yield
    finally:
        _library.sim_set_copy_rate(ctypes.c_long(0))


def memory_used(device=None):
    """The bytes that this process holds on a device. ledger.py reads those of all processes."""
    return _library.sim_memory_used(_index(device))


def reserve(nbytes, device=None):
    """Take device memory outside torch's allocator, as NCCL does, until `release()` is called on the result.

    This needs no real memory. Cached blocks are not freed to make room.
    """
    index, held = _index(device), {"bytes": nbytes}
    if not _library.sim_charge(index, ctypes.c_long(nbytes)):
        raise torch.OutOfMemoryError("the simulated GPU is out of memory")
    return types.SimpleNamespace(release=lambda: _library.sim_charge(index, ctypes.c_long(-held.pop("bytes", 0))))


def _index(device=None):
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return torch.accelerator.current_device_index() if index is None else index


def _device_module():
    module, accelerator = types.ModuleType(f"torch.{NAME}"), torch.accelerator
    generators = tuple(torch.ops.simulated_gpu.default_generator(index) for index in range(8))
    runtime = types.SimpleNamespace(
        cudaHostRegister=lambda address, size, flags: 0 if _library.sim_pin(address, size) else ALREADY_REGISTERED,
        cudaHostUnregister=lambda address: 0 if _library.sim_pin(address, 0) else NOT_REGISTERED,
    )
    vars(module).update(
        is_available=lambda: _library.sim_device_count() > 0,
        is_initialized=lambda: bool(_library.sim_contexts()),
        init=lambda: None,
        _is_in_bad_fork=lambda: bool(_library.sim_bad_fork()),
        device_count=_library.sim_device_count,
        get_device_name=lambda device=None: "simulated GPU",
        current_device=accelerator.current_device_index,
        set_device=accelerator.set_device_index,
        device=lambda device: accelerator.device_index(_index(device)),
        Stream=torch.Stream,
        Event=torch.Event,
        current_stream=accelerator.current_stream,
        stream=lambda stream: contextlib.nullcontext() if stream is None else stream,
        synchronize=accelerator.synchronize,
        empty_cache=accelerator.empty_cache,
        cudart=lambda: runtime,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
        default_generators=generators,
        manual_seed_all=lambda seed: [generator.manual_seed(seed) for generator in generators],
        get_rng_state=lambda device=None: generators[_index(device)].get_state(),
        set_rng_state=lambda state, device=None: generators[_index(device)].set_state(state),
    )
    return module


def _autocast(operator):
    def cast(*arguments):
        with torch._C._ExcludeDispatchKeyGuard(torch._C.DispatchKeySet(torch._C.DispatchKey.AutocastPrivateUse1)):
            dtype = torch.get_autocast_dtype(NAME)
            return operator(*(one.to(dtype) if isinstance(one, torch.Tensor) else one for one in arguments))

    return cast


def _native_dropout(tensor, p, train):
    """The CPU's kernel would draw from the CPU's generator, and only when it runs."""
    mask = torch.empty_like(tensor).bernoulli_(1 - p)
    return tensor * mask * (1 / (1 - p)), mask.bool()


def register():
    """The entry point that `import torch` calls."""
    from .process_group import BACKEND, NcclRulesGroup

    _library.sim_register()
    torch.utils.rename_privateuse1_backend(NAME)
    torch._register_device_module(NAME, _device_module())
    torch.utils.generate_methods_for_privateuse1_backend()
    everything, aten = torch.library.Library("_", "IMPL"), torch.library.Library("aten", "IMPL")
    _registrations.extend([everything, aten])  # a Library unregisters its kernels when it is collected
    everything.fallback(torch.library.fallthrough_kernel, "AutocastPrivateUse1")
    for name in ("linear", "matmul"):
        aten.impl(name, _autocast(getattr(torch.ops.aten, name).default), "AutocastPrivateUse1")
    aten.impl("native_dropout", _native_dropout, "PrivateUse1")
    torch.distributed.Backend.register_backend(BACKEND, NcclRulesGroup, devices=[NAME])
