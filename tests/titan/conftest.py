"""These tests need torchtitan and a GPU, which `make test-torchtitan` provides."""

import importlib.util

import torch

collect_ignore_glob = [] if importlib.util.find_spec("torchtitan") and torch.cuda.is_available() else ["*.py"]
