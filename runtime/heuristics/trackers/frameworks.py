"""Makes frameworks keep in a repeated setup the folder that they chose in the first, and accept it."""

import functools
import os
import re
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any, Final

from holdfast.proto import env

from ...base.compat.import_hooks import Hook
from ...base.compat.output_attributes import OUTPUT_FOLDERS
from ...base.repeat import launch
from .output_folders import OutputFolders

FirstValue = Callable[[str, Callable[[], Any]], Any]
"""See Choices.first_value()."""
_LOGGERS: Final = {
    **dict.fromkeys(("lightning.fabric.loggers.csv_logs", "lightning_fabric.loggers.csv_logs"), "CSVLogger"),
    **{
        f"{package}.loggers.tensorboard": "TensorBoardLogger"
        for package in ("lightning.fabric", "lightning.pytorch", "lightning_fabric", "pytorch_lightning")
    },
}


def folder_hooks(folders: OutputFolders, first_value: FirstValue) -> dict[str, Hook]:
    """The import hooks for the classes that the script gives an output folder."""
    found: dict[str, Hook] = {
        module: functools.partial(_keep_folders, folders, *names) for module, names in OUTPUT_FOLDERS.items()
    }
    modules = ("transformers.integrations.integration_utils", "transformers.training_args")  # The second up to 4.57.
    return found | dict.fromkeys(modules, functools.partial(_repeat_logdir, first_value))


def _repeat_logdir(first_value: FirstValue, module: ModuleType) -> None:
    """transformers names TensorBoard's subfolder after the time."""
    if (choose := getattr(module, "default_logdir", None)) is not None:
        vars(module)["default_logdir"] = functools.partial(_lasting_value, first_value, "default_logdir", "", choose)


def _lasting_value(first_value: FirstValue, kind: str, place: str, choose: Callable[[], Any]) -> Any:
    """Like `first_value`, but a later launch of the job gets the same value again, if it is for the same `place`."""
    lasting = launch.Run(f"{kind} {place}")

    def inherit_or_choose() -> Any:
        inherited = lasting.inherited() if os.environ.get(env.SAME_RUN) != "off" else None
        return choose() if inherited is None else inherited

    value = first_value(kind, inherit_or_choose)
    lasting.record(value)
    return value


def _keep_folders(folders: OutputFolders, name: str, attributes: str, module: ModuleType) -> None:
    owner: Any = getattr(module, name, None)
    if owner is None:
        return
    create = owner.__init__

    @functools.wraps(create)
    def create_and_keep(self: Any, *given: Any, **named: Any) -> None:
        create(self, *given, **named)
        for part, _, attribute in (path.rpartition(".") for path in attributes.split()):
            holder = getattr(self, part, None) if part else self
            folders.named(f"{name}.{attribute}", getattr(holder, attribute, None))

    owner.__init__ = create_and_keep


def hooks(first_value: FirstValue, *, repeats: bool, continues: bool = False) -> dict[str, Hook]:
    """The import hooks, by module. A library that lacks a name is left alone, since the script may not need it."""
    found: dict[str, Hook] = {"hydra.core.utils": functools.partial(_repeat_clock, first_value)}
    found["swift.utils.utils"] = functools.partial(_repeat_swift_version, first_value)
    found |= {module: functools.partial(_repeat_version, first_value, name) for module, name in _LOGGERS.items()}
    if repeats or continues:
        found |= dict.fromkeys(("lightning.pytorch.cli", "pytorch_lightning.cli"), _keep_config)
    return found


def _repeat_clock(first_value: FirstValue, module: ModuleType) -> None:
    """Hydra names its output folder after `${now:...}`."""

    def now(*zone: Any) -> datetime:
        return datetime.fromisoformat(first_value("hydra now", lambda: datetime.now(*zone).isoformat()))

    if getattr(module, "datetime", None) is datetime:
        vars(module)["datetime"] = type("datetime", (datetime,), {"now": staticmethod(now)})


def _repeat_version(first_value: FirstValue, name: str, module: ModuleType) -> None:
    """A logger without a fixed version takes the next free `version_N`."""
    logger: Any = getattr(module, name, None)
    if (choose := getattr(logger, "_get_next_version", None)) is not None:

        @functools.wraps(choose)
        def same_version(self: Any) -> Any:
            place = os.path.abspath(os.path.join(self._root_dir, self.name or ""))
            return _lasting_value(first_value, f"version of {name}", place, lambda: choose(self))

        logger._get_next_version = same_version


def is_in_continued_version(path: str) -> bool:
    """Whether it is in a `version_N` that a logger has numbered for this job alone, in an earlier launch."""
    for key, version in launch.continued_runs().items():
        found = re.fullmatch(r"version of \w+ (.*) #\d+", key)
        if found and Path(os.path.abspath(path)).is_relative_to(Path(found[1], f"version_{version}")):
            return True
    return False


def _repeat_swift_version(first_value: FirstValue, module: ModuleType) -> None:
    """ms-swift appends `vN-TIME` to its output folder."""
    if (choose := getattr(module, "add_version_to_work_dir", None)) is not None:

        @functools.wraps(choose)
        def same_folder(work_dir: str) -> Any:
            chosen = choose(work_dir)  # It is a collective, which a rank without a record also calls.
            return _lasting_value(first_value, f"version in {work_dir}", os.path.abspath(work_dir), lambda: chosen)

        vars(module)["add_version_to_work_dir"] = same_folder


def _keep_config(module: ModuleType) -> None:
    """LightningCLI refuses a folder with a config.yaml. Its `overwrite` option would change the setup's collectives."""
    if not hasattr(module, "get_filesystem"):
        return
    setup, get_filesystem = module.SaveConfigCallback.setup, module.get_filesystem

    @functools.wraps(setup)
    def accept_config(callback: Any, *given: Any, **named: Any) -> None:
        parser = callback.parser

        def save(config: Any, path: str, **options: Any) -> None:
            if not get_filesystem(path).isfile(path):
                type(parser).save(parser, config, path, **options)

        def without_files(folder: str) -> Any:
            return SimpleNamespace(isfile=lambda path: False, makedirs=get_filesystem(folder).makedirs)

        vars(module)["get_filesystem"], parser.save = without_files, save
        try:
            setup(callback, *given, **named)
        finally:
            vars(module)["get_filesystem"] = get_filesystem
            del parser.save

    module.SaveConfigCallback.setup = accept_config
