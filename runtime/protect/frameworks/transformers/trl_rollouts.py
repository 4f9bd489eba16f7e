"""The completions that TRL's GRPOTrainer and RLOOTrainer generate once and then train on for several steps."""

from collections.abc import Mapping
from typing import Any, Final

from ...state.adapters import Implicit
from ...state.values import Packer, Unpacker

_TRAINERS: Final = frozenset({"GRPOTrainer", "RLOOTrainer"})
_TOKEN_BYTES: Final = 32
"""A token's id, its masks and its log-probabilities."""
_ASSUMED_TOKENS: Final = 1024
"""The length of a prompt, and of a completion that has no limit."""


def has_rollouts(trainer: Any) -> bool:
    """Whether it is one of these trainers, or a subclass."""
    names = {kind.__name__ for kind in type(trainer).__mro__ if kind.__module__.startswith("trl.")}
    return bool(names & _TRAINERS)


class Rollouts(Implicit):
    """The trainer's buffer of completions, and the count of batches that selects from it."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._period = trainer.args.steps_per_generation * trainer.num_iterations

    def growth_bytes(self) -> int:
        """Estimate the buffer for text. It is not stored if each step uses it up."""
        args = self._trainer.args
        if not args.gradient_accumulation_steps % self._period:
            return 0
        tokens = _ASSUMED_TOKENS + (args.max_completion_length or _ASSUMED_TOKENS)
        return int(args.per_device_train_batch_size * args.steps_per_generation * tokens * _TOKEN_BYTES)

    def state_dict(self) -> dict[str, Any]:
        """A buffer that is used up is stored as empty, because None makes TRL recompute its count."""
        count, buffer = self._trainer._step, self._trainer._buffered_inputs
        return {"count": count, "buffer": Packer().pack(buffer if buffer is None or count % self._period else [])}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of state_dict()."""
        trainer, unpacker = self._trainer, Unpacker()
        buffer = unpacker.unpack(state["buffer"], path="the generated completions")
        trainer._step, trainer._buffered_inputs = state["count"], None if unpacker.missing else buffer
        self.missing = [*unpacker.missing, *["the random state of vLLM"] * bool(trainer.args.use_vllm)]
