"""These tests take minutes and download a model, so they run only when asked for: make long-models."""

import os

collect_ignore_glob = [] if "HOLDFAST_LONG" in os.environ else ["test_*.py"]
