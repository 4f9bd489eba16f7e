"""Says at a job's start what will keep it from resuming in another layout, while the user can still change that."""

import logging
from collections.abc import Callable

from .state.found_stages import ranks_have_other_parameters
from .state.script_state import ScriptState


def announce_layout(state: ScriptState, notify: Callable[[str, int], None]) -> None:
    """Call on one rank, after all have joined."""
    reason = state.separate_because
    is_new = not state.step  # Otherwise the ranks' initial values have been replaced.
    if (
        is_new
        and state.pipeline is None
        and not reason
        and ranks_have_other_parameters()
        and "part" in state.metadata()
    ):
        reason = (
            "its ranks have different parameters. If they are the stages of a pipeline, pass each PipelineStage or a "
            "holdfast.Stage to protect()"
        )
    if reason:
        notify(f"this job can resume only in its present layout, because {reason}", logging.WARNING)
    elif state.pipeline is not None and state.pipeline.unmerged:
        text = (
            f"this job can resume with other stages only if all have the same state of {state.pipeline.unmerged[0]}. "
            "Give a rank one optimizer and one scheduler, and keep a stage's own values in its module or in run.memory"
        )
        notify(text, logging.INFO)
