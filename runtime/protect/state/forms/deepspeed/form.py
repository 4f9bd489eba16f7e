"""DeepSpeed's entry in the registry."""

from collections.abc import Mapping
from typing import Any, Final

from ...stage import Declaration
from ..registry import StateForm
from . import pipeline
from .engine import engine_among
from .state import DeepSpeedState


class DeepSpeedForm(StateForm):
    """See StateForm for the methods."""

    def declaration_of(self, thing: object) -> Declaration | None:
        return pipeline.declaration_of(thing)

    def needs_groups(self, objects: Mapping[str, object]) -> bool:
        return engine_among(objects) is not None

    def state_of(self, objects: Mapping[str, object], **options: Any) -> DeepSpeedState | None:
        engine = engine_among(objects)
        return None if engine is None else DeepSpeedState(engine, objects, **options)


FORM: Final = DeepSpeedForm()
