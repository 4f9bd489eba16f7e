"""The private names that Holdfast uses in libraries without a table. No check at run time covers them."""

from typing import Final

OTHER_NAMES: Final = {
    # `make test-versions` tries Python at both ends of its range.
    "sys: the stacks of threads and imports": "_getframe _current_frames",
    "os: exiting without cleanup, and the environment without the C library's copy": "_exit _data",
    "namedtuple: documented despite the underscore": "_fields _make _replace _asdict",
    "atexit, runpy and weakref: starting and ending a script in a fork": "_run_exitfuncs _run_module_as_main _registry",
    "argparse: extending torchrun's parser": (
        "_actions _action_groups _group_actions _AppendAction _option_string_actions"
    ),
    "numpy: the global generator": "_rand",
    "fsspec: its asynchronous methods": "_call _call_s3",
    "wandb: changing the configuration of a resumed run": "_sanitize",
}
"""Library and purpose -> names, separated by spaces."""
