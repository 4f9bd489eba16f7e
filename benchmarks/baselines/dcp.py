"""The checkpoints of the torchrun baselines: DCP, into two folders in turn. The file `latest` commits one."""

from concurrent.futures import Future
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType, AsyncSaveResponse

LATEST = Path("latest")


def latest_step(folder: Path = Path()) -> int:
    """The step of the newest complete checkpoint of the job that runs in `folder`, or 0."""
    return int((folder / LATEST).read_text().split()[0]) if (folder / LATEST).exists() else 0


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
        _commit_after(writing, step, folder)
        return writing

    def _state(self) -> dict[str, object]:
        return dict(zip(self._keys, get_state_dict(*self._objects), strict=True))


class StagedCheckpoints(Checkpoints):
    """Copies a GPU's state to page-locked memory during the next step, and writes it in a thread or a process."""

    def __init__(self, model: torch.nn.Module, optimizer: torch.optim.Optimizer, *, in_process: bool) -> None:
        super().__init__(model, optimizer)
        self._writer = AsyncCheckpointerType.PROCESS if in_process else AsyncCheckpointerType.THREAD
        self._stager = DefaultStager(StagingOptions(use_pinned_memory=True, use_shared_memory=in_process))
        # Some releases, such as 2.11, would free the page-locked memory after each save, and lock it again.
        self._stager._state_dict_stager.close = lambda: None
        self._saving: AsyncSaveResponse | None = None

    def begin(self, step: int) -> None:
        """Begin a checkpoint. The previous one must be complete."""
        self._folder = 1 - self._folder
        self._saving = dcp.async_save(
            self._state(),
            checkpoint_id=f"checkpoint-{self._folder}",
            async_checkpointer_type=self._writer,
            async_stager=self._stager,
        )
        _commit_after(self._saving.upload_completion, step, self._folder)

    def wait_for_staging(self) -> None:
        """Call before an update. Raises the error of a checkpoint that has failed."""
        if self._saving is not None:
            self._saving.staging_completion.result()
            if self._saving.upload_completion.done():
                self._saving.upload_completion.result()


def _commit_after(writing: Future[object], step: int, folder: int) -> None:
    writing.add_done_callback(lambda written: written.exception() or _commit(step, folder))


def _commit(step: int, folder: int) -> None:
    if dist.get_rank() == 0:
        Path("latest.tmp").write_text(f"{step} {folder}")
        Path("latest.tmp").rename(LATEST)
