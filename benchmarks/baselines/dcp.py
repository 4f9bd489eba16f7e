"""The checkpoints of the torchrun baselines: DCP, into two folders in turn. The file `latest` commits one."""

from concurrent.futures import Future
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

LATEST = Path("latest")


def latest_step() -> int:
    """The step of the newest complete checkpoint, or 0."""
    return int(LATEST.read_text().split()[0]) if LATEST.exists() else 0


class Checkpoints:
    """Loads the newest complete checkpoint, whose step is `step`. Ranks with different modules need different keys."""

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, key: str = "") -> None:
        self._objects = (model, optimizer)
        self._keys = (f"{key}model", f"{key}optim")
        self._folder = 0
        self.step = 0
        if LATEST.exists():
            self.step, self._folder = map(int, LATEST.read_text().split())
            state = self._state()
            dcp.load(state, checkpoint_id=f"checkpoint-{self._folder}")
            weights, optimizer_state = state.values()
            set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=optimizer_state)

    def save(self, step: int) -> None:
        self._folder = 1 - self._folder
        dcp.save(self._state(), checkpoint_id=f"checkpoint-{self._folder}")
        _commit(step, self._folder)

    def async_save(self, step: int, group: dist.ProcessGroup) -> Future[object]:
        """Begin a checkpoint. The previous one must be complete."""
        self._folder = folder = 1 - self._folder
        writing = dcp.async_save(self._state(), checkpoint_id=f"checkpoint-{folder}", process_group=group)
        writing.add_done_callback(lambda written: written.exception() or _commit(step, folder))
        return writing

    def _state(self) -> dict[str, object]:
        return dict(zip(self._keys, get_state_dict(*self._objects), strict=True))


def _commit(step: int, folder: int) -> None:
    if dist.get_rank() == 0:
        Path("latest.tmp").write_text(f"{step} {folder}")
        Path("latest.tmp").rename(LATEST)
