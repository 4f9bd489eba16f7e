"""The private names that Holdfast uses in Python, and in libraries that have no range of tested versions."""

import platform
from typing import Final

from .features import RUN
from .library import Library, Use
from .torch_table import PYTHON


class _Interpreter(Library):
    @property
    def installed(self) -> str:
        return platform.python_version()


INTERPRETER: Final = _Interpreter(
    "Python",
    *PYTHON,
    tuple(
        Use((RUN,), owner, names)
        for owner, names in {
            "sys": "_getframe _current_frames",
            "os:environ": "_data",
            "random": "_inst",
            "atexit": "_run_exitfuncs",
            "runpy": "_run_module_as_main",
            "threading": "_shutdown",
            "weakref:finalize": "_registry",
            "argparse": "_AppendAction",
            "argparse:ArgumentParser": "self._actions self._action_groups self._option_string_actions",
            "argparse:_ArgumentGroup": "self._group_actions",
        }.items()
    ),
)

OTHER_NAMES: Final = {
    "os and namedtuple: documented despite the underscore": "_exit _fields _make _replace _asdict",
    "fsspec: its asynchronous methods, without which a bucket is refused": "_call _call_s3",
    "wandb: changing the configuration of a resumed run, or else a warning": "_sanitize",
    "TRL: the metrics since the last log entry, or else a warning": "_metrics _stored_metrics",
    "transformers: the own code of a model, which save_pretrained() copies": "_auto_class",
    "transformers: checking a model folder, or else a note": "_keys_to_ignore_on_load_missing",
}
"""Library and purpose -> names, separated by spaces. The code that uses such a name checks it."""
