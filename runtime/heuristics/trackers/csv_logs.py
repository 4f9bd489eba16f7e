"""Makes Lightning's CSVLogger append to the log of an earlier process, which it would otherwise delete."""

import csv
import functools
from collections.abc import Callable
from contextlib import suppress
from types import ModuleType
from typing import Any

from ...base.compat.import_hooks import after_import


@functools.cache
def continue_csv_logs() -> None:
    """Call in a process that continues the outputs of an earlier one."""
    packages = ("lightning.fabric", "lightning_fabric")
    after_import({f"{package}.loggers.csv_logs": _patch_writer for package in packages})


def _patch_writer(module: ModuleType) -> None:
    writer = module._ExperimentWriter
    writer._check_log_dir_exists = lambda self: None
    writer.save = _with_known_columns(writer.save)


def _with_known_columns(save: Callable[[Any], None]) -> Callable[[Any], None]:
    def continued(writer: Any) -> None:
        if writer.metrics and not writer.metrics_keys:
            path = writer.metrics_file_path
            with suppress(FileNotFoundError), writer._fs.open(path, "r", newline="") as file:
                writer.metrics_keys = next(csv.reader(file), [])
        save(writer)

    return continued
