"""Compares a script's schedule with that of the restored state, because a kept global batch promises the same rates.

A schedule that is sized by len(loader) changes with the number of ranks.
"""

import json
import math
from collections.abc import Callable, Iterator
from typing import Final

from torch.optim.lr_scheduler import LambdaLR

from holdfast.proto.errors import ConfigError

from .state.script_state import ScriptState

REMEDY: Final = "give the schedule a number of updates and a rate that depend on neither the ranks nor len(loader)"


def check_schedule(state: ScriptState, notify: Callable[[str], None], *, may_refuse: bool) -> None:
    """Warn of a changed schedule. Raises ConfigError if `may_refuse` and it misses the rate of the restored step."""
    script = state.setup().settings
    saved_constants = json.loads(script.restored.get("settings", "{}")).get("constants", {})
    changes = [
        f"{name} was {saved} and is {script.constants[scheduler][name]} now"
        for scheduler in script.constants
        for name, saved in saved_constants.get(scheduler, {}).items()
        if script.constants[scheduler].get(name, saved) != saved
    ]
    # A function may also read the loop's variables, which are not set yet. So its rate alone shows no change.
    rates = _rates(state) if changes or script.saved_rates else ()
    wrong = [(saved, ours) for saved, ours in rates if not math.isclose(saved, ours, rel_tol=1e-6)]
    if wrong:
        changes.insert(0, f"the rate after step {state.step} was {wrong[0][0]:.6g} and is {wrong[0][1]:.6g} now")
    elif script.saved_rates:
        changes.append("its settings differ")
    if not changes:
        return
    text = f"the global batch is kept, but not the learning rate, because the schedule changes ({'; '.join(changes)})"
    if wrong and may_refuse:
        raise ConfigError(f"{text}: {REMEDY}. To continue with the new schedule, name the checkpoint in --resume PATH")
    notify(f"warning: {text}: unless that is intended, {REMEDY}")


def _rates(state: ScriptState) -> Iterator[tuple[float, float]]:
    """Pairs of a restored rate, and the rate that the script's schedule has at the same position."""
    script = state.setup().settings
    yield from zip(script.saved_rates, (float(group["lr"]) for group in state.param_groups), strict=False)
    for scheduler in (one for one in script.schedulers.values() if type(one) is LambdaLR):
        for saved, base, factor in zip(scheduler.get_last_lr(), scheduler.base_lrs, scheduler.lr_lambdas, strict=False):
            yield float(saved), float(base * factor(scheduler.last_epoch))
