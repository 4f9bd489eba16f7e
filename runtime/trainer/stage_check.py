"""Refuses an optimizer that computes something else in a pipeline, where a rank has only its stage's parameters.

parallel/coupling.py observes what an update depends on. Coupled parameters are fine if one stage has all of them, as
with an optimizer that only trains the head, or one that clips each group and has a group for each block. An elastic job
may later be cut between any two layers, so there they must be in one layer.
"""

import logging
from collections.abc import Callable, Iterator, Sequence

from torch import nn
from torch.optim import Optimizer

from holdfast.proto.errors import ConfigError, is_device_error

from .config import TrainerConfig
from .layers.optimizers import NamedParameters, Names, classes_of, members_of, parameters_of
from .layers.state import Key, ModelState, name_for_script
from .layers.tied_weights import Tie
from .parallel.coupling import Dependence, couples_groups, dependences

log = logging.getLogger(__name__)


class StageCheck:
    """The check of one rank's optimizers, in a job that has stages or may get them."""

    def __init__(
        self,
        config: TrainerConfig,
        state: ModelState,
        ties: Sequence[Tie],
        other_stages: Callable[[], Names],
        *,
        elastic: bool,
        shadows: bool,
    ) -> None:
        """`other_stages` returns the trainable parameters of the layers that this rank does not host."""
        self._config = config
        self._state = state
        self._ties = ties
        self._other_stages = other_stages
        self._elastic = elastic
        self._shadows = shadows
        self.has_called_script = False
        """Whether the check has called the script's optimizer function."""

    def run(self) -> None:
        """Raise ConfigError if stages change the updates, and warn if they only change the random numbers."""
        coupled = []
        for member in members_of(self._state.optimizer):
            found = {*dependences(member, masters=self._config.master_weights).values()}
            if Dependence.COUPLED in found:
                coupled.append(member)
            if Dependence.RANDOM in found:
                self._check_random(member)
            if Dependence.UNKNOWN in found:
                log.warning(
                    "%s does not run on example tensors, so it is not checked: its updates in a pipeline are wrong if "
                    "it combines parameters, as clipping by a global norm does",
                    classes_of(member),
                )
        if coupled and not self._is_contained():
            raise ConfigError(
                f"{classes_of(coupled[0])} updates a parameter differently without those of the other stages: replace "
                f"its own clipping by clip_norm=, choose an optimizer that updates each parameter independently, or "
                f"{self._remedy}"
            )

    @property
    def _remedy(self) -> str:
        return "train in one stage" + (", without --min-ranks and --nnodes MIN:MAX" if self._elastic else "")

    def _copied(self) -> list[Key]:
        """Return the local parameters of which another stage has a copy, or may get one."""
        trained = self._state.trained
        apart = [tie for tie in self._ties if self._elastic or not trained.keys() >= {*tie.places}]
        return [key for key in trained if self._shadows or any(key in tie.places for tie in apart)]

    def _check_random(self, optimizer: Optimizer) -> None:
        state = self._state
        updated = {*parameters_of(optimizer)}
        for layer, name in (key for key in self._copied() if state.trained[key] in updated):
            raise ConfigError(
                f"{classes_of(optimizer)} draws random numbers, so the copies of "
                f"{name_for_script(layer, state.modules[layer], name)} on different stages would drift apart: give "
                f"that weight to another optimizer, or {self._remedy}"
            )
        log.warning(
            "%s draws random numbers in the order of its parameters, so its results depend on the stages",
            classes_of(optimizer),
        )

    def _is_contained(self) -> bool:
        """Whether no cut between stages can separate coupled parameters from one of this rank's."""
        state = self._state
        names: dict[nn.Parameter, str] = {}
        for (layer, name), parameter in state.trained.items():
            names.setdefault(parameter, name_for_script(layer, state.modules[layer], name))
        trainable = {**self._other_stages(), **names}
        self.has_called_script = True
        try:
            made = self._config.optimizer(NamedParameters(trainable))
        except (RuntimeError, ValueError, TypeError, LookupError, AssertionError) as error:
            if is_device_error(error):
                raise
            return False
        for member in made if isinstance(made, Sequence) else [made]:
            for listed in self._coupled_sets(member):
                together = trainable.keys() & listed
                if len(together) < 2 or together.isdisjoint(names):
                    continue
                if not together <= names.keys() or self._is_separable(together):
                    return False
        return True

    def _is_separable(self, together: set[nn.Parameter]) -> bool:
        """Whether another rank has, or may get, only some of these local parameters."""
        keys = {key for key, parameter in self._state.trained.items() if parameter in together}
        has_one_layer = len({layer for layer, _ in keys}) == 1
        if self._elastic or self._shadows:
            return not has_one_layer or any(key in tie.places for tie in self._ties for key in keys)
        return not keys.isdisjoint(self._copied())

    def _coupled_sets(self, optimizer: Optimizer) -> Iterator[list[nn.Parameter]]:
        found = dependences(optimizer, masters=self._config.master_weights)
        for sample in (sample for sample in found if found[sample] is Dependence.COUPLED):
            yield parameters_of(optimizer) if couples_groups(sample) else sample.group["params"]
