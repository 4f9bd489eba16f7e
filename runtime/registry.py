"""Creates the heuristics. No other module of the core imports runtime/heuristics/.

With `--heuristics off`, or without that folder, each function returns nothing, and the job acts only on declarations.
The imports are inside the functions, so such a job loads none of that code.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from holdfast.proto import env

if TYPE_CHECKING:
    import torch

    from .base.repeat.hooks import AgentHook, Setup, SetupHook
    from .protect.data.dataset_observer import DatasetObserver, Fetch
    from .protect.data.introspection import DatasetObjects
    from .protect.frameworks.interface import Owners, Training
    from .protect.state.adapters import Implicit

_IS_INSTALLED: Final = Path(__file__).with_name("heuristics").joinpath("__init__.py").exists()


def has_heuristics(environment: Mapping[str, str] = os.environ) -> bool:
    """Whether a rank with these variables infers anything."""
    return _IS_INSTALLED and environment.get(env.HEURISTICS) not in ("off", "drop")


def setup_hooks(setup: Setup) -> list[SetupHook]:
    """The file guard, the trackers, and the drill's part in a script's setup."""
    if not has_heuristics():
        return []
    from .heuristics.hooks import for_setup

    return for_setup(setup)


def agent_hooks(environment: Mapping[str, str]) -> list[AgentHook]:
    """What finishes the work of those heuristics after a rank with these variables has ended."""
    if not has_heuristics(environment):
        return []
    from .heuristics.hooks import for_agent

    return for_agent(environment)


def dataset_attributes(
    objects: DatasetObjects, fetch: Fetch, device: torch.device, *, in_worker: bool
) -> DatasetObserver | None:
    """What restores the attributes of a loader's samplers, dataset and collator."""
    if not has_heuristics():
        return None
    from .heuristics.attributes.datasets.observer import AttributeObserver

    return AttributeObserver(objects, fetch, device, in_worker=in_worker)


def program_state(
    owners: Owners, protected: Collection[object], models: Sequence[torch.nn.Module], training: Training | None
) -> tuple[Implicit, Implicit] | None:
    """What restores the attributes of a framework's trainer, models and callbacks, and the objects in those."""
    if not has_heuristics():
        return None
    from .heuristics.attributes.auxiliary_state import program_state

    return program_state(owners, protected, models, training)
