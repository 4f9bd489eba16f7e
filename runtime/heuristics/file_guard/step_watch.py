"""Observes which files the steps of a trial change. Every call is carried out as the script makes it.

Only the script's own code and the libraries that save its state count. A compiler's cache or a tracker's store may
depend on files and processes that are not seen here, so undoing a part of its changes could damage it.
"""

import contextlib
import functools
import os
from collections.abc import Callable
from typing import IO, Any, Final

from holdfast.proto.log import terminal

from ...base.compat.own_code import is_own, module_variables
from . import atomic_save, edits, repeats
from .interceptor import AnyPath, FilePolicy, calling_modules
from .ownership import resolved
from .set_aside import entries_below
from .undo_log import UndoLog

SAVERS: Final = (
    *("torch.distributed.checkpoint", "transformers", "accelerate", "peft", "trl", "diffusers", "deepspeed", "timm"),
    *("lightning", "pytorch_lightning", "lightning_fabric", "torchtitan", "megatron", "sentence_transformers"),
)
WRITERS: Final = (
    *("torch.serialization", "safetensors", "fsspec", "numpy", "pandas", "joblib", "omegaconf", "PIL", "matplotlib"),
    *("huggingface_hub.repocard", "huggingface_hub.serialization"),
    *(__name__, atomic_save.__name__, repeats.__name__),
)
"""Like the standard library, these write on behalf of their caller."""
RUNNERS: Final = frozenset({"holdfast", "torch", "ray", "optuna", "wandb", "mlflow", "clearml", "comet_ml", "sacred"})
"""These call a training, but write only to their own stores."""


def _is_in(module: str, packages: tuple[str, ...]) -> bool:
    return f"{module}.".startswith(tuple(f"{package}." for package in packages))


def _running_programs() -> tuple[str, ...]:
    """The packages whose code has started this training. An installed program saves as a script does."""
    return tuple({module.partition(".")[0] for module in calling_modules()} - RUNNERS)


def _is_scripts_call(programs: tuple[str, ...]) -> bool:
    for module in calling_modules():
        if is_own(module) or _is_in(module, SAVERS + programs):
            return True
        if not _is_in(module, WRITERS):
            return False
    return True  # A thread that only saves.


class FileWatch:
    """Observes the file operations of this process from its construction until close()."""

    def __init__(self, files: UndoLog) -> None:
        self._files = files
        self._programs = _running_programs()
        self.has_saved = False
        """Whether the script has written a binary file."""
        self._policy = FilePolicy()
        self._undo = contextlib.ExitStack()
        self._undo.callback(self._policy.close)
        observers: dict[str, Callable[..., None]] = {
            **dict.fromkeys(("remove", "rmdir", "mkdir"), self._entry),
            **dict.fromkeys(("link", "symlink"), self._link),
            "rename": self._rename,
            "open_descriptor": self._open_descriptor,
            "save_tensors": self._save_tensors,
        }
        handlers = {operation: functools.partial(self._observed, observe) for operation, observe in observers.items()}
        self._policy.handle(open=self._open_stream, **handlers)
        if (tokenizer := module_variables("tokenizers.tokenizers").get("Tokenizer")) is not None:
            self._watch_tokenizers(tokenizer)

    def _watch_tokenizers(self, kind: Any) -> None:
        original = kind.save

        def save(tokenizer: Any, path: str, *args: Any, **kwargs: Any) -> None:
            with self._policy.suspended():
                self._observed(lambda: self._open(path, "w"), lambda: original(tokenizer, path, *args, **kwargs))

        with contextlib.suppress(TypeError):  # The class may be immutable.
            kind.save = save
            self._undo.callback(setattr, kind, "save", original)

    def close(self) -> None:
        """Stop observing."""
        self._undo.close()

    def _watch_rows(self, stream: IO[Any]) -> None:
        with contextlib.suppress(OSError, ValueError):
            if os.path.isfile(path := os.readlink(f"/proc/self/fd/{stream.fileno()}")):
                stream.flush()
                self._files.note_append(path)
                edits.watch(stream, self._files.writing)

    def _open_stream(
        self, open_: Callable[..., IO[Any]], file: AnyPath | int, mode: str = "r", *args: Any, **kwargs: Any
    ) -> IO[Any]:
        stream: IO[Any] = self._observed(self._open, open_, file, mode, *args, **kwargs)
        if not isinstance(file, int) and stream.writable() and _is_scripts_call(self._programs):
            self.has_saved |= "b" in mode and "a" not in mode
            if "a" in mode or "r" in mode:
                self._watch_rows(stream)
        return stream

    def _observed(self, observe: Callable[..., None], call: Any, /, *args: Any, **kwargs: Any) -> Any:
        try:
            if _is_scripts_call(self._programs):
                observe(*args, **kwargs)
        except TypeError, ValueError, FileNotFoundError:
            pass  # The call itself reports wrong arguments.
        except OSError as error:
            terminal.warning(f"cannot undo a change to the script's files: {error}")
        with self._policy.suspended(False):  # An opener is the caller's code.
            return call(*args, **kwargs)

    def _save_tensors(self, tensors: object, filename: AnyPath, *_: object, **__: object) -> None:
        self.has_saved = True
        self._open(filename, "w")

    def _entry(self, path: AnyPath, mode: int = 0, *, dir_fd: int | None = None) -> None:
        self._files.note(resolved(path, dir_fd))

    def _link(self, src: AnyPath, dst: AnyPath, *_: Any, **kwargs: Any) -> None:
        self._files.note(resolved(dst, kwargs.get("dir_fd", kwargs.get("dst_dir_fd"))))

    def _rename(
        self, src: AnyPath, dst: AnyPath, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None
    ) -> None:
        source = resolved(src, src_dir_fd)
        target = resolved(dst, dst_dir_fd)
        self.has_saved |= atomic_save.PARTIAL in source
        paths = entries_below(source) or [source]
        for path in reversed(paths) if atomic_save.PARTIAL not in source else ():
            self._files.note(path)
        for path in paths:
            self._files.note(target + path.removeprefix(source))

    def _open(self, file: AnyPath | int, mode: str = "r", *_: Any, **__: Any) -> None:
        for letter, flag in (("w", os.O_TRUNC), ("x", os.O_EXCL), ("a", os.O_APPEND)):
            if letter in mode and not isinstance(file, int):
                self._open_descriptor(file, flag)

    def _open_descriptor(self, path: AnyPath, flags: int, mode: int = 0, *, dir_fd: int | None = None) -> None:
        name = resolved(path, dir_fd)
        if name.startswith(("/proc/", "/sys/", "/dev/std")):
            return
        target = os.path.realpath(name)
        if flags & os.O_APPEND:
            self._files.note_append(target)
        elif flags & os.O_TRUNC or (flags & (os.O_CREAT | os.O_EXCL) and not os.path.exists(target)):
            self._files.note(target, in_place=True)
