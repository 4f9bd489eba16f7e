"""`holdfast.Trainer`: pipeline-parallel and data-parallel training that replaces only a failed rank."""

from .api import Step, StepResult, Trainer

__all__ = ["Step", "StepResult", "Trainer"]
