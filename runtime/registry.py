"""Creates the heuristics. No other module of the core imports runtime/heuristics/.

With `--heuristics off`, or without that folder, each function returns nothing, and the job acts only on declarations.
The imports are inside the functions, so such a job loads none of that code.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

from holdfast.proto import env
from holdfast.proto.errors import ConfigError

if TYPE_CHECKING:
    import torch

    from .base.objects.findings import Findings
    from .base.objects.protection import Protection
    from .base.observer import LoopObserver, ObservedLoop
    from .base.rank.config import Identity
    from .base.repeat.hooks import AgentHook, Setup, SetupHook
    from .protect.data.dataset_observer import DatasetObserver, Fetch
    from .protect.data.introspection import DatasetObjects
    from .protect.frameworks.views import Owners, Training
    from .protect.state.adapters import Implicit
    from .protect.state.variables import Variables
    from .recorder import Files

_IS_INSTALLED: Final = Path(__file__).with_name("heuristics").joinpath("__init__.py").exists()


def mode(environment: Mapping[str, str] = os.environ) -> str:
    """The value of --heuristics in a process with these variables. Raises ConfigError."""
    value = environment.get(env.HEURISTICS) or "on"
    if value not in env.HEURISTICS_MODES:
        raise ConfigError(f"{env.HEURISTICS} must be one of {', '.join(env.HEURISTICS_MODES)}, got {value!r}")
    return "off" if value == "on" and not _IS_INSTALLED else value


def has_heuristics() -> bool:
    """Whether this process infers anything. Raises ConfigError."""
    return mode() == "on"


def packages() -> list[str]:
    """The packages that the fork server imports for the functions below."""
    return [f"{__package__}.heuristics"] if has_heuristics() else []


def setup_hooks(setup: Setup) -> list[SetupHook]:
    """The file guard and the trackers."""
    if not has_heuristics():
        return []
    from .heuristics.hooks import for_setup

    return for_setup(setup)


def agent_hooks(environment: Mapping[str, str]) -> list[AgentHook]:
    """What finishes the work of those heuristics after a rank with these variables has ended."""
    if not has_heuristics():
        return []
    from .heuristics.hooks import for_agent

    return for_agent(environment)


def loop_observers(loop: ObservedLoop) -> list[LoopObserver]:
    """The heuristics' observers, and the recorder of a trial."""
    observers = _inferring_observers(loop)
    if env.TRACE in os.environ:
        observers.append(_recorder(loop))
    return observers


def _inferring_observers(loop: ObservedLoop) -> list[LoopObserver]:
    """The search for state, and the experiment's check."""
    if not has_heuristics():
        return []
    from .heuristics.experiment.observer import ExperimentObserver
    from .heuristics.search.observer import StateSearch

    return [StateSearch(loop), ExperimentObserver(loop)]


def _recorder(loop: ObservedLoop) -> LoopObserver:
    from .recorder import DigestRecorder, Recorder, TraceFile

    file = TraceFile(watch_files)
    if not file.request.has_digests:
        return Recorder(loop, file)
    from .heuristics.search.step_digests import StepDigests

    return DigestRecorder(loop, file, StepDigests(loop.protection))


@functools.cache
def watch_files(folder: Path) -> Files:
    """Record in `folder` which files the script changes from now on, for a trial that undoes that in any mode."""
    from .heuristics.file_guard.step_watch import FileWatch
    from .heuristics.file_guard.undo_log import UndoLog
    from .heuristics.hooks import make_saves_atomic

    make_saves_atomic(folder)
    return FileWatch(UndoLog(folder))


def search(modules: Mapping[int, torch.nn.Module] | Mapping[str, torch.nn.Module]) -> Findings | None:
    """The findings of the search for state, beside these protected modules."""
    if not has_heuristics():
        return None
    from .heuristics.search.unprotected import UnprotectedState

    return UnprotectedState(modules)


def dataset_attributes(
    objects: DatasetObjects, fetch: Fetch, device: torch.device, *, in_worker: bool
) -> DatasetObserver | None:
    """What restores the attributes of a loader's samplers, dataset and collator."""
    if not has_heuristics():
        return None
    from .heuristics.attributes.datasets.observer import AttributeObserver

    return AttributeObserver(objects, fetch, device, in_worker=in_worker)


def program_state(
    owners: Owners,
    protected: Collection[object],
    models: Sequence[torch.nn.Module],
    training: Training | None = None,
    parts: Mapping[str, torch.nn.Module] | None = None,
) -> tuple[Implicit, Implicit] | None:
    """What restores the attributes of the owners and of some `parts` of the models, and the objects in those."""
    if not has_heuristics():
        return None
    from .heuristics.attributes.auxiliary_state import program_state

    return program_state(owners, protected, models, training, parts)


def accumulators(module: object) -> list[str]:
    """The paths of the attributes that one of a Trainer's modules carries from one forward pass to the next."""
    if not has_heuristics():
        return []
    from .heuristics.attributes.accumulators import accumulators_in

    return accumulators_in(module)


def script_variables(protection: Callable[[], Protection], *, by_script: bool, identity: Identity) -> Variables | None:
    """What restores a script's own variables."""
    if not has_heuristics():
        return None
    from .heuristics.variables.script import ScriptVariables

    return ScriptVariables(protection, by_script=by_script, rank=identity.rank, ranks=identity.world_size)


def hook_variables(hooks: Sequence[object]) -> Mapping[str, object]:
    """The variables that the hooks of Accelerate's save_state() and load_state() use, as owners of state."""
    if not has_heuristics():
        return {}
    from .heuristics.attributes.save_hooks import variables_of_hooks

    return variables_of_hooks(hooks)


def function_state(functions: Sequence[object], *, without: object) -> list[object]:
    """A summary of the state that a stream's functions keep. Without heuristics, no two summaries of any are equal."""
    if not has_heuristics():
        return [object() for _ in functions]
    from .heuristics.stream_functions import state_of

    return state_of(functions, without)
