"""Imports torchtitan without starting the GPU's driver, so that a test's jobs can be forks of one process."""

import importlib
from unittest import mock

import torch

with mock.patch.multiple(torch.cuda, is_available=lambda: True, get_device_capability=lambda *_: (8, 0)):
    for module in ("torchtitan.train", "recipes"):
        importlib.import_module(module)
