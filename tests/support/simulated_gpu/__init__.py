"""A simulated GPU, on which the tests run Holdfast's device code without hardware.

    python -m support.simulated_gpu COMMAND ...     run a command in which torch has the accelerator "sim"

The device has memory that the host cannot touch and asynchronous streams (csrc/), and a process group with NCCL's rules
(process_group.py). It computes with the CPU's kernels, so it shows errors of ordering and placement. It shows nothing
about rounding, CUDA graphs, the driver, NCCL itself or speed.

Copies to and from the host share one queue for each direction, the host's waits are counted (device.py), and processes
can share a limited amount of memory (ledger.py).

torch loads it through its entry point for out-of-tree backends, so scripts run on it unchanged. A process cannot
unload it, which is why the tests in tests/gpu have a pytest process of their own.
"""
