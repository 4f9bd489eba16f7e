"""What a DataLoader needs to read one of Holdfast's datasets in place of the user's."""

from collections.abc import Callable
from typing import Any

from torch.utils.data import default_collate, default_convert, get_worker_info

from .. import torch_compat
from .microbatch import stacked_rows


def is_plain_collator(function: object) -> bool:
    """Whether it is one of the collators that a loader has by default."""
    return any(function is plain for plain in (default_collate, default_convert, stacked_rows, unchanged))


def unchanged(value: Any) -> Any:
    """The collate_fn for a dataset that returns complete batches."""
    return value


class WorkerInit:
    """The worker_init_fn for a dataset that wraps the user's."""

    def __init__(self, users: Callable[[int], None] | None) -> None:
        self._users = users

    def __call__(self, worker: int) -> None:
        info: Any = get_worker_info()
        torch_compat.set_worker_dataset(info.dataset.dataset)  # The user's function expects its own dataset there.
        if self._users is not None:
            self._users(worker)
