"""Mocks of the CUDA runtime, NVML and NCCL, on which torch's CUDA build runs without a GPU.

    python -m support.cuda_mock COMMAND ...

torch's allocator, streams, events, generators, DDP, FSDP2 and NCCL backends are real. Kernels are the CPU's, and most
run twice, so models must be tiny. There are no CUDA graphs, Triton, cuDNN, fused attention, expandable segments or IPC.
A message that begins with `cuda_mock: no replacement` shows a gap in the mock. It needs x86-64 Linux, g++ 12,
and a build of torch from PyPI for CUDA 12 or 13.

controls.py injects faults and reads counters. These variables, each after `CUDA_MOCK_`, describe the machine:

    DIR           the folder through which processes share the GPUs
    GPUS, MIB     the number of GPUs and their size: 4 of 16384 MiB
    CONTEXT_MIB   the size of a context: 500
    QUEUE         the entries of a stream at which a launch blocks: 1024
    LAZY_LOADING  if 1, the first launch of each operator waits for the device
    NETWORK       if 1, NCCL reports a dead peer as an error, as it always does for one with another NCCL_HOSTID
"""
