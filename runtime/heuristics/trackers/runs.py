"""Makes wandb, MLflow and TensorBoard continue in a restarted rank the runs that its first process has started.

So does a launch that continues an earlier one (launch.py), unless the script names a run other than by the clock.
A first process calls them as the script does, and only records the result. Frameworks call the same functions.

wandb gets the first id with resume="allow"; offline, each process writes its own folder with that id. In a warm
standby, the run is disabled until the standby takes over. An MLflow parameter that is logged again keeps its first
value.
"""

import functools
import inspect
import os
import re
import weakref
from collections.abc import Callable
from typing import Any, Final

from holdfast.proto.log import terminal

from ...base.compat.import_hooks import Hook
from ...base.compat.own_code import module_variables
from ...base.repeat import launch
from ...base.repeat.choices import Choices
from .output_folders import OutputFolders

_CLOCK: Final = re.compile(r"(?:[A-Z][a-z]{2})?\d[\d_:.T-]{6,}\d")


class Trackers:
    """The trackers of one process. `waits` is true in a warm standby, while the rank still writes to its runs."""

    def __init__(self, choices: Choices, folders: OutputFolders, *, waits: bool) -> None:
        self._choices = choices
        self._folders = folders
        self._waits = waits
        self._postponed: list[Callable[[], None]] = []
        self._mlflow_params: dict[str, dict[str, str]] = {}  # of the continued runs
        self._writers = weakref.WeakSet[Any]()
        self._has_started = False
        self._on_start: Callable[[], None] = lambda: None

    def hooks(self) -> dict[str, Hook]:
        """The import hooks, by module."""
        writers = dict.fromkeys(("torch.utils.tensorboard.writer", "tensorboardX.writer"), self._patch_tensorboard)
        return {"wandb": self._patch_wandb, "mlflow.tracking.client": self._patch_mlflow, **writers}

    def promoted(self) -> None:
        """This process is now the rank."""
        self._waits = False
        while self._postponed:
            self._postponed.pop(0)()

    def when_started(self, call: Callable[[], None]) -> None:
        """Make this call whenever a tracker starts, and now if one has."""
        self._on_start = call
        if self._has_started:
            call()

    def flush(self) -> None:
        """Write what the trackers have buffered (any thread). wandb can do that only by closing its run."""
        for writer in list(self._writers):
            writer.flush()
        if flush_mlflow := module_variables("mlflow").get("flush_async_logging"):
            flush_mlflow()
        if (run := module_variables("wandb").get("run")) is not None:
            run.finish(exit_code=1)  # The script has not ended. A process that continues the run reopens it.

    def _starting(self, tracker: str) -> launch.Run | None:
        """The run's record across launches. One that is started inside the loop belongs to a part of the training."""
        self._has_started = True
        self._on_start()
        return None if self._choices.in_loop else launch.Run(tracker)

    def _key(self, tracker: str, name: object) -> str:
        """A run that is started inside the loop may belong to one step or epoch, which its name then shows."""
        return self._choices.key(f"{tracker} {name}" if self._choices.in_loop else tracker)

    def _record(self, key: str, lasting: launch.Run | None, value: Any) -> None:
        self._choices.record(key, value)
        if lasting is not None:
            lasting.record(value)

    def _patch_wandb(self, wandb: Any) -> None:
        if (init := getattr(wandb, "init", None)) is None:  # wandb's log folder can be imported too.
            return

        @functools.wraps(init)
        def continue_run(*given: Any, **named: Any) -> Any:
            named |= dict(zip(inspect.signature(init).parameters, given, strict=False))
            key = self._key("wandb", named.get("name"))
            lasting = self._starting(f"wandb in {_wandb_project(named)}")
            first = self._choices.earlier().get(key)
            if first is None and lasting is not None and not _names_wandb_run(named):
                first = lasting.inherited()
                self._choices.record(key, first)

            def start() -> Any:
                if first is not None:
                    try:
                        return _resume_wandb(init, **named | first)
                    except Exception as error:  # The script's own call shows whether the stored id is the cause.
                        terminal.warning(f"cannot continue wandb's run {first['id']}, so a new one starts: {error}")
                run = init(**named)
                if run is not None and not run.disabled:
                    self._record(key, lasting, {"id": run.id, "name": run.name})
                return run

            if first is not None:
                self._record("", lasting, first)
            if first is None or not self._waits:
                return start()
            stand_in = _resume_wandb(init, **named | first | {"mode": "disabled"})
            self._postponed.append(_postpone_wandb(wandb, stand_in, start))
            return stand_in

        wandb.init = continue_run

    def _patch_mlflow(self, module: Any) -> None:
        client_class = module.MlflowClient
        create_run = client_class.create_run

        @functools.wraps(create_run)
        def continue_run(client: Any, *given: Any, **named: Any) -> Any:
            key = self._key("mlflow", named.get("run_name"))
            lasting = self._starting("MLflow")
            run_id = self._choices.earlier().get(key) or _inherited(lasting)
            experiment = named.get("experiment_id", given[0] if given else None)
            run = self._resume_mlflow(client, run_id, experiment, module.MlflowException)
            if run is None:
                run = create_run(client, *given, **named)
            self._record(key, lasting, run.info.run_id)
            return run

        client_class.create_run = continue_run
        if self._choices.repeats or launch.resumes_in_own_folder():
            self._keep_mlflow_params(client_class)

    def _resume_mlflow(self, client: Any, run_id: str | None, experiment: object, refusal: type[Exception]) -> Any:
        if run_id is None:
            return None
        try:
            run = client.get_run(run_id)
            if run.info.status == "FINISHED" and self._choices.in_loop:
                return None
            if not self._choices.repeats and str(run.info.experiment_id) != str(experiment):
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
            lasting = self._starting("TensorBoard")
            self._writers.add(writer)
            if not (folder := named.get(parameter)):
                key = self._key("TensorBoard's default", named.get("comment"))
                first = self._choices.earlier().get(key) or _inherited(lasting)
                create(writer, **named | {parameter: _if_writable(first)})
                self._record(key, lasting, getattr(writer, parameter, None))
                return
            earlier = self._folders.named("TensorBoard", folder)
            if "://" not in str(folder):
                earlier = _if_named_by_clock(_inherited(lasting), os.path.abspath(folder)) or earlier
                self._record("", lasting, earlier or os.path.abspath(folder))
            create(writer, **named | {parameter: earlier or folder})
            if earlier:
                os.makedirs(folder, exist_ok=True)  # The script may rely on the writer for that.
                vars(writer)[parameters[0]] = folder

        module.SummaryWriter.__init__ = continue_run


def _inherited(lasting: launch.Run | None) -> Any:
    return None if lasting is None else lasting.inherited()


def _if_named_by_clock(inherited: str | None, folder: str) -> str | None:
    """The folder of the earlier launch, if the script's name for it differs only in a date or a time."""
    if inherited is None or inherited == folder or _CLOCK.sub("", inherited) != _CLOCK.sub("", folder):
        return None
    return _if_writable(inherited)


def _if_writable(folder: str | None) -> str | None:
    """A run's folder may belong to the user who has started the earlier launch."""
    if folder and os.path.lexists(folder) and not (os.path.isdir(folder) and os.access(folder, os.W_OK)):
        terminal.warning(f"cannot write to TensorBoard's run {folder}, so a new one starts")
        return None
    return folder


def _wandb_project(named: dict[str, Any]) -> str:
    parts = (named.get(name) or os.environ.get(f"WANDB_{name.upper()}", "") for name in ("entity", "project"))
    return "/".join(parts)


def _names_wandb_run(named: dict[str, Any]) -> bool:
    """Whether the user has chosen which run to start or to resume."""
    settings = named.get("settings")
    in_settings = settings.get("run_id") if isinstance(settings, dict) else getattr(settings, "run_id", None)
    in_arguments = any(named.get(name) for name in ("id", "resume_from", "fork_from"))
    return bool(in_arguments or in_settings or os.environ.get("WANDB_RUN_ID")) or named.get("resume") == "never"


def _resume_wandb(init: Callable[..., Any], **named: Any) -> Any:
    """Resume a run. Its config then has the first process's values, which this process must be able to change."""
    named = {name: value for name, value in named.items() if name not in ("resume_from", "fork_from")}
    run = init(**named | {"resume": "allow", "allow_val_change": True})
    if (sanitize := getattr(type(run.config), "_sanitize", None)) is not None:
        type(run.config)._sanitize = lambda config, key, val, *_, **__: sanitize(config, key, val, True)
    else:
        terminal.warning(
            "warning: this version of wandb lacks Config._sanitize, so the continued run may refuse a new value in its "
            "config: pass allow_val_change=True to config.update()"
        )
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
