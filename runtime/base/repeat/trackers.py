"""Makes wandb, MLflow and TensorBoard continue in a restarted rank the runs that its first process has started.

A first process calls them as the script does, and only records the result. Frameworks call the same functions.
"""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable
from typing import Any

from holdfast.proto.log import terminal

from ..compat.import_hooks import Hook
from .choices import Choices
from .output_folders import OutputFolders


class Trackers:
    """The trackers of one process. `waits` is true in a warm standby, while the rank still writes to its runs."""

    def __init__(self, choices: Choices, folders: OutputFolders, *, waits: bool) -> None:
        self._choices = choices
        self._folders = folders
        self._waits = waits
        self._postponed: list[Callable[[], None]] = []
        self._mlflow_params: dict[str, dict[str, str]] = {}  # of the continued runs

    def hooks(self) -> dict[str, Hook]:
        """The import hooks, by module."""
        writers = dict.fromkeys(("torch.utils.tensorboard.writer", "tensorboardX.writer"), self._patch_tensorboard)
        return {"wandb": self._patch_wandb, "mlflow.tracking.client": self._patch_mlflow, **writers}

    def promoted(self) -> None:
        """This process is now the rank."""
        self._waits = False
        while self._postponed:
            self._postponed.pop(0)()

    def _key(self, tracker: str, name: object) -> str:
        """A run that is started inside the loop may belong to one step or epoch, which its name then shows."""
        return self._choices.key(f"{tracker} {name}" if self._choices.in_loop else tracker)

    def _patch_wandb(self, wandb: Any) -> None:
        if (init := getattr(wandb, "init", None)) is None:  # wandb's log folder can be imported too.
            return

        @functools.wraps(init)
        def continue_run(*given: Any, **named: Any) -> Any:
            key = self._key("wandb", named.get("name"))
            if (first := self._choices.earlier().get(key)) is None:
                run = init(*given, **named)
                if run is not None and not run.disabled:
                    self._choices.record(key, {"id": run.id, "name": run.name})
                return run
            named |= dict(zip(inspect.signature(init).parameters, given, strict=False))
            named = {name: value for name, value in named.items() if name not in ("resume_from", "fork_from")}
            start = functools.partial(_resume_wandb, init, **named | first)
            if not self._waits:
                return start()
            self._postponed.append(_postpone_wandb(wandb, stand_in := start(mode="disabled"), start))
            return stand_in

        wandb.init = continue_run

    def _patch_mlflow(self, module: Any) -> None:
        client_class = module.MlflowClient
        create_run = client_class.create_run

        @functools.wraps(create_run)
        def continue_run(client: Any, *given: Any, **named: Any) -> Any:
            key = self._key("mlflow", named.get("run_name"))
            run = self._resume_mlflow(client, self._choices.earlier().get(key), module.MlflowException)
            if run is None:
                run = create_run(client, *given, **named)
                self._choices.record(key, run.info.run_id)
            return run

        client_class.create_run = continue_run
        if self._choices.repeats:
            self._keep_mlflow_params(client_class)

    def _resume_mlflow(self, client: Any, run_id: str | None, refusal: type[Exception]) -> Any:
        if run_id is None:
            return None
        try:
            run = client.get_run(run_id)
            if run.info.status == "FINISHED" and self._choices.in_loop:
                return None
            client.update_run(run_id, status="RUNNING")
        except refusal as error:  # It was deleted, or is stored on another host.
            terminal.warning(f"cannot continue MLflow's run {run_id}, so a new one starts: {error}")
            return None
        self._mlflow_params[run_id] = run.data.params
        return run

    def _keep_mlflow_params(self, client_class: Any) -> None:
        """MLflow refuses a new value for a parameter, such as a path with the time, so the first value stays."""
        log_param = client_class.log_param
        log_batch = client_class.log_batch

        @functools.wraps(log_param)
        def log_first_param(client: Any, run_id: str, key: str, value: Any, *given: Any, **named: Any) -> Any:
            first = self._mlflow_params.get(run_id, {}).get(key, value)
            result = log_param(client, run_id, key, first, *given, **named)
            return value if result is first else result

        @functools.wraps(log_batch)
        def log_new(client: Any, run_id: str, metrics: Any = (), params: Any = (), *given: Any, **named: Any) -> Any:
            first = self._mlflow_params.get(run_id, {})
            params = [type(param)(param.key, first.get(param.key, param.value)) for param in params]
            return log_batch(client, run_id, metrics, params, *given, **named)

        client_class.log_param = log_first_param
        client_class.log_batch = log_new

    def _patch_tensorboard(self, module: Any) -> None:
        """A run is a folder. The writer's thread writes by path, so it gets the name that is always valid."""
        create = module.SummaryWriter.__init__

        @functools.wraps(create)
        def continue_run(writer: Any, *given: Any, **named: Any) -> None:
            parameters = list(inspect.signature(create).parameters)[1:]
            named |= dict(zip(parameters, given, strict=False))
            parameter = "log_dir" if named.get("log_dir") else parameters[0]  # tensorboardX has two names for it.
            if not (folder := named.get(parameter)):
                key = self._key("TensorBoard's default", named.get("comment"))
                create(writer, **named | {parameter: self._choices.earlier().get(key)})
                self._choices.record(key, getattr(writer, parameter, None))
                return
            earlier = self._folders.named("TensorBoard", folder)
            create(writer, **named | {parameter: earlier or folder})
            if earlier:
                os.makedirs(folder, exist_ok=True)  # The script may rely on the writer for that.
                vars(writer)[parameters[0]] = folder

        module.SummaryWriter.__init__ = continue_run


def _resume_wandb(init: Callable[..., Any], **named: Any) -> Any:
    """Resume a run. Its config then has the first process's values, which this process must be able to change."""
    run = init(**named | {"resume": "allow", "allow_val_change": True})
    if (sanitize := getattr(type(run.config), "_sanitize", None)) is not None:
        type(run.config)._sanitize = lambda config, key, val, *_, **__: sanitize(config, key, val, True)
    return run


def _postpone_wandb(wandb: Any, stand_in: Any, start: Callable[[], Any]) -> Callable[[], None]:
    """Return a function that turns a disabled run, which the script holds, into the real one."""
    calls: list[tuple[str, Any, Any]] = []

    def note(method: str, /, *given: Any, **named: Any) -> None:
        calls.append((method, given, named))

    for method in ("watch", "define_metric"):
        for owner in (wandb, stand_in):
            setattr(owner, method, functools.partial(note, method))

    def take_over() -> None:
        if wandb.run is not stand_in:  # The setup has finished it.
            return
        config = dict(stand_in.config)
        stand_in.finish()
        run = start()
        run.config.update(config)
        forwards = {
            "__getattribute__": lambda _, name: getattr(run, name),
            "__setattr__": lambda _, name, value: setattr(run, name, value),
        }
        stand_in.__class__ = type("Run", (type(run),), forwards)
        for method, given, named in calls:
            getattr(run, method)(*given, **named)

    return take_over
