"""Writes what a script can observe about its process to seen-RANK.json, before and after importing torch.

Everything is equal under torchrun and `holdfast run` except the names in `DRAWN`, which differ between any two ranks.
"""

import json
import os
import sys

# torch and its compiler read these when they are imported.
os.environ["OMP_NUM_THREADS"] = "2"
os.environ.update({"TORCHINDUCTOR_MAX_AUTOTUNE": "1", "TORCH_LOGS": "+inductor"})

GLIBC_SIGNALS = 3 << 31  # 32 and 33: the C library's own, which no program can catch
DRAWN = ("python", "numpy", "torch", "torch seed", "authkey")


def interpreter():
    """Everything that can be observed without an import that would change it."""
    main = sys.modules["__main__"]
    return {
        "argv": sys.argv,
        "orig_argv": sys.orig_argv,
        "path": sys.path,
        "flags": str(sys.flags),
        "warnoptions": sys.warnoptions,
        "xoptions": str(sys._xoptions),
        "recursion": sys.getrecursionlimit(),
        "switch interval": sys.getswitchinterval(),
        "main": {name: type(value).__name__ for name, value in main.__dict__.items() if name.startswith("__")},
        "file": __file__,
        "same main": main.__dict__ is globals(),
        "streams": [
            (one.encoding, one.errors, one.line_buffering, one.write_through)
            for one in (sys.stdin, sys.stdout, sys.stderr)
        ],
        "hooks": [str(one) for one in (sys.excepthook, sys.displayhook, sys.unraisablehook, sys.gettrace())],
        "meta path": [getattr(one, "__name__", type(one).__name__) for one in sys.meta_path],
        "filesystem": sys.getfilesystemencoding(),
    }  # fmt: skip


def process():
    """Process state in the kernel and in the standard library."""
    import gc
    import locale
    import logging
    import multiprocessing
    import resource
    import signal
    import tempfile
    import threading
    import time
    import warnings
    from pathlib import Path

    status = dict(line.split(":\t", 1) for line in Path("/proc/self/status").read_text().splitlines())
    limits = [name for name in dir(resource) if name.startswith("RLIMIT_")]
    mask = os.umask(0)
    os.umask(mask)
    return {
        "command": Path("/proc/self/cmdline").read_text(),
        "environment": dict(os.environ),
        "descriptors": [fd for fd in range(256) if os.path.islink(f"/proc/self/fd/{fd}")],
        "stdin": os.readlink("/proc/self/fd/0"),
        "cwd": os.getcwd(),
        "umask": mask,
        "nice": os.nice(0),
        "scheduler": os.sched_getscheduler(0),
        "processors": sorted(os.sched_getaffinity(0)),
        "session": os.getsid(0) == os.getpgrp() == os.getpid(),
        "limits": {name: resource.getrlimit(getattr(resource, name)) for name in limits},
        "signals": [int(status[name], 16) & ~GLIBC_SIGNALS for name in ("SigBlk", "SigIgn", "SigCgt")],
        "status": {name: status[name] for name in ("Threads", "NoNewPrivs", "Groups")},
        "handlers": {n.name: str(signal.getsignal(n)) for n in signal.Signals},
        "timers": [signal.getitimer(which) for which in (signal.ITIMER_REAL, signal.ITIMER_PROF)],
        "oom": Path("/proc/self/oom_score_adj").read_text(),
        "gc": [gc.isenabled(), gc.get_threshold(), gc.get_debug(), len(gc.callbacks)],
        "locale": [locale.setlocale(which) for which in (locale.LC_ALL, locale.LC_CTYPE, locale.LC_NUMERIC)],
        "time zone": time.tzname,
        "temporary": tempfile.gettempdir(),
        "threads": [thread.name for thread in threading.enumerate()],
        "main thread": threading.current_thread() is threading.main_thread(),
        "process": [multiprocessing.current_process().name, multiprocessing.get_start_method(allow_none=True)],
        "children": multiprocessing.active_children(),
        "root log": [logging.root.level, str(logging.root.handlers), logging.root.manager.disable],
        "showwarning": warnings.showwarning.__module__,
    }  # fmt: skip


def plain(settings):
    """Convert to text, with sets sorted."""
    return {name: str(sorted(value) if isinstance(value, set) else value) for name, value in settings.items()}


def libraries():
    """The state of libraries after they are imported."""
    import decimal
    import logging
    import socket
    import warnings

    import numpy
    import torch
    import torch._dynamo
    import torch.distributed

    fastest = torch.get_float32_matmul_precision()
    logs = {
        name: [log.level, log.propagate, [str(one) for one in log.handlers if not isinstance(one, logging.NullHandler)]]
        for name, log in logging.root.manager.loggerDict.items()
        if isinstance(log, logging.Logger)
    }
    seen = {
        "threads": [torch.get_num_threads(), torch.get_num_interop_threads()],
        "defaults": [str(one) for one in (torch.get_default_dtype(), torch.get_default_device(), fastest)],
        "modes": [torch.is_grad_enabled(), torch.are_deterministic_algorithms_enabled(), torch.is_anomaly_enabled()],
        "capability": torch.backends.cpu.get_cpu_capability(),
        "dynamo": plain(torch._dynamo.config.get_config_copy()),
        "inductor": plain(torch._inductor.config.get_config_copy()),
        "logs": {name: log for name, log in logs.items() if log != [0, True, []]},
        "warnings": sorted({str(one) for one in warnings.filters}),
        "distributed": [torch.distributed.is_initialized(), torch.distributed.get_debug_level().name],
        "numpy": [str(numpy.geterr()), str(numpy.get_printoptions())],
        "decimal": str(decimal.getcontext()),
        "socket": socket.getdefaulttimeout(),
    }
    torch.set_num_interop_threads(3)  # refused once any such thread has run
    torch.set_num_threads(2)
    return seen


def numbers():
    """Random numbers drawn before and after seeding."""
    import multiprocessing
    import random

    import numpy
    import torch

    free = [random.random(), numpy.random.rand(), torch.rand(1).item(), torch.initial_seed()]
    free.append(multiprocessing.current_process().authkey.hex())
    for seed in (random.seed, numpy.random.seed, torch.manual_seed):
        seed(7)
    seeded = [random.random(), numpy.random.rand(), torch.rand(1).item(), torch.randperm(9).tolist()]
    return {"drawn": dict(zip(DRAWN, free, strict=True)), "seeded": seeded}


if __name__ == "__main__":
    seen = {**interpreter(), **process(), "libraries": libraries(), **numbers()}
    with open(f"seen-{os.environ['RANK']}.json", "w") as file:
        json.dump(seen, file, default=str)
