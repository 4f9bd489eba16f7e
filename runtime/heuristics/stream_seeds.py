"""Gives a restarted rank the same order of samples if its setup shuffles or mixes `datasets` without a seed.

These functions otherwise take a seed from the operating system, even in a script that seeds all global generators.
"""

import functools
import inspect
import os
import random
from collections.abc import Callable, Mapping
from typing import Any

from holdfast.proto import env

from ..base.compat.import_hooks import Hook
from ..base.repeat.choices import Choices
from ..base.repeat.patches import replace_everywhere


class StreamSeeds:
    """Seeds that depend only on the job, the rank and the call, so that a new host derives them too."""

    def __init__(self, choices: Choices, environment: Mapping[str, str]) -> None:
        self._choices = choices
        self._job = environment.get(env.SEED, "")
        self._rank = environment.get("RANK", "0")
        self._pid = os.getpid()

    def hooks(self) -> dict[str, Hook]:
        """The import hooks. A project's own package named `datasets` is left alone."""
        return {"datasets": self._patch} if self._job else {}

    def _patch(self, datasets: Any) -> None:
        if {"IterableDataset", "interleave_datasets", "arrow_dataset"} <= vars(datasets).keys():
            datasets.IterableDataset.shuffle = self._seeded(datasets.IterableDataset.shuffle)
            replace_everywhere({datasets.interleave_datasets: self._seeded(datasets.interleave_datasets)})

    def _seeded(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function with a parameter `seed`. Calls in the training loop and in workers stay unseeded."""
        signature = inspect.signature(function)

        @functools.wraps(function)
        def call(*given: Any, **named: Any) -> Any:
            bound = signature.bind(*given, **named)
            is_unseeded = all(bound.arguments.get(name) is None for name in ("seed", "generator"))
            if is_unseeded and not self._choices.in_loop and os.getpid() == self._pid:
                key = self._choices.key(function.__name__)
                bound.arguments["seed"] = random.Random(f"{self._job} {self._rank} {key}").getrandbits(63)
            return function(*bound.args, **bound.kwargs)

        return call
