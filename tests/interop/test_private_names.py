"""A library that lacks any name of its table is refused in one line when the feature starts."""

import contextlib
import importlib
import inspect
import os
import sys
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist

import holdfast
from holdfast.launcher.cli import run as run_command
from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.runtime.base import requirements
from holdfast.runtime.base.compat import features, framework_tables, import_hooks
from holdfast.runtime.base.compat.framework_tables import ACCELERATE, DATASETS, DEEPSPEED, MEGATRON
from holdfast.runtime.base.compat.library import INSTANCE, Library, Use, minor_version
from holdfast.runtime.base.compat.torch_table import TORCH
from holdfast.runtime.base.data.anchors.cursor import why_no_cursor
from holdfast.runtime.protect.assembly import _check_torch
from holdfast.runtime.protect.frameworks import import_check
from holdfast.runtime.protect.frameworks.lightning.table import LIGHTNING_PACKAGES
from holdfast.runtime.protect.frameworks.transformers.table import TRANSFORMERS, TRL
from holdfast.runtime.protect.restart.groups.rebuildable import OPERATIONS
from holdfast.runtime.protect.state.forms.deepspeed.engine import engine_among
from holdfast.runtime.trainer.comm.backends import backends_of

pytestmark = pytest.mark.slow("imports the frameworks")
ONLY_IN_CUDA_BUILDS = {features.CUDA, features.NCCL}
LIBRARIES = [
    pytest.param(library, id=library.name, marks=[pytest.mark.long] * (library is TRL))
    for library in (
        TORCH,
        TRANSFORMERS,
        ACCELERATE,
        DATASETS,
        TRL,
        DEEPSPEED,
        MEGATRON,
        *dict.fromkeys(LIGHTNING_PACKAGES.values()),
    )
]


class Without:
    """A module or class without one attribute. Those of extension types cannot be deleted."""

    def __init__(self, owner, name):
        self.owner, self.name = owner, name

    def __getattr__(self, name):
        return getattr(object() if name == self.name else self.owner, name)


@contextlib.contextmanager
def removed(use, name):
    """Hide a name of the row's owner. For an attribute of instances, rename it in the code of the class."""
    owner, find = use.find_owner(), Use.find_owner
    with contextlib.ExitStack() as undo:
        if name.startswith(INSTANCE):
            name = name.removeprefix(INSTANCE)
            members = [one for base in owner.__mro__ for one in vars(base).values() if inspect.isfunction(one)]
            for function in map(inspect.unwrap, members):
                if name in (code := function.__code__).co_names:
                    undo.callback(setattr, function, "__code__", code)
                    function.__code__ = code.replace(co_names=tuple(one + "_" * (one == name) for one in code.co_names))
            if name in (fields := getattr(owner, "__dataclass_fields__", {})):
                undo.enter_context(mock.patch.dict(fields))
                del fields[name]
        else:
            hiding = lambda one: Without(owner, name) if one is use else find(one)  # noqa: E731
            undo.enter_context(mock.patch.object(Use, "find_owner", hiding))
        yield


@pytest.mark.parametrize("library", LIBRARIES)
def test_the_installed_version_has_every_name_and_is_refused_without_any_one(library):
    pytest.importorskip(library.name)
    removals = 0
    for use in library.uses:
        importlib.import_module(use.if_imported or library.name)
        for feature in set(use.features) - (set() if torch.version.cuda else ONLY_IN_CUDA_BUILDS):
            first = dict(library.later_features).get(feature, library.oldest)
            if not library.offers(feature):
                assert library.missing(feature).startswith(f"{feature} needs {library.name} {first} or newer")
                removals += 1
                continue
            library.require(feature)
            for name in use.names_in(minor_version(library.installed)):
                with removed(use, name), pytest.raises(ConfigError) as refusal:
                    library.require(feature)
                line, removals = str(refusal.value), removals + 1
                assert f".{name.removeprefix(INSTANCE)}, which {library.name} {library.installed} does not" in line
                assert line.startswith(feature)
                assert line.endswith(f"from {first} to {library.newest}")
                assert "\n" not in line
    assert removals


def start_trainer():
    holdfast.Trainer(
        layers=[torch.nn.Linear(1, 1)],
        loss=torch.nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        data=[(torch.ones(1), torch.ones(1))],
        microbatch_size=1,
        microbatches=1,
    )


def start_transformers():
    from holdfast.transformers import train

    train(SimpleNamespace(callback_handler=SimpleNamespace(callbacks=[])))


def start_lightning():
    from lightning import Trainer

    from holdfast.lightning import fit

    fit(Trainer(logger=False), None)


def start_fabric():
    from lightning import Fabric

    importlib.import_module("holdfast.fabric").protect(Fabric())


def start_deepspeed():
    from deepspeed import DeepSpeedEngine

    engine_among({"engine": type("DeepSpeedEngine", (), {"__module__": DeepSpeedEngine.__module__})()})


def start_megatron():
    from megatron.core.transformer.module import MegatronModule

    holdfast.protect(holdfast.Stage(torch.nn.Sequential(MegatronModule(None)), index=0, count=1))


LIGHTNING = LIGHTNING_PACKAGES["lightning.pytorch"]
STARTS = [
    (TORCH, features.RUN, lambda: run_command.parse([__file__])),
    (TORCH, features.REBUILDABLE_GROUPS, lambda: run_command.parse(["--warm-standbys", __file__])),
    (TORCH, features.REBUILDABLE_GROUPS, lambda: run_command.parse(["--warm-standbys", __file__])),
    (TORCH, features.NUMA_BINDING, lambda: run_command.parse(["--numa-binding", "node", __file__])),
    (TORCH, features.TRAINER, start_trainer),
    (TORCH, features.PROTECT, lambda: holdfast.protect(torch.nn.Linear(1, 1))),
    (TORCH, features.GLOO, lambda: backends_of("gloo", "127.0.0.1")),
    (TORCH, features.NCCL, lambda: backends_of("nccl", "127.0.0.1")),
    (TORCH, features.PLUGIN, lambda: backends_of("other", "127.0.0.1")),
    (framework_tables.TRANSFORMERS, features.TRAINER, start_trainer),
    (TRANSFORMERS, features.FRAMEWORK_TRAINER, start_transformers),
    (ACCELERATE, features.FRAMEWORK_TRAINER, start_transformers),
    (ACCELERATE, features.FRAMEWORK_LOOP, lambda: importlib.import_module("holdfast.accelerate").protect(None)),
    (LIGHTNING, features.FRAMEWORK_TRAINER, start_lightning),
    (LIGHTNING, features.FRAMEWORK_LOOP, start_fabric),
    (DEEPSPEED, features.FRAMEWORK_LOOP, start_deepspeed),
    (MEGATRON, features.FRAMEWORK_LOOP, start_megatron),
]


@pytest.mark.parametrize(("library", "feature", "start"), STARTS, ids=[f"{a.name}: {b}" for a, b, _ in STARTS])
def test_a_feature_checks_its_names_before_it_does_anything(library, feature, start):
    pytest.importorskip(library.name)
    importlib.import_module("transformers.modeling_utils")
    expected = r"\._absent, which" if library.offers(feature) else r" \S+ or newer"
    row, before = Use((feature,), library.name, "_absent"), library.uses
    object.__setattr__(library, "uses", (row, *before))
    try:
        with pytest.raises(ConfigError, match=f"needs {library.name}{expected}"):
            start()
    finally:
        object.__setattr__(library, "uses", before)


@pytest.mark.parametrize("others", [(), ("lightning",)])
def test_a_framework_is_refused_at_its_import_unless_the_script_may_train_with_another(
    others, tmp_path, monkeypatch, capsys
):
    (tmp_path / "aged.py").write_text("__version__ = '1.0'")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [import_hooks._HookFinder(), *sys.meta_path])
    library = Library("aged", "2.0", "2.1", (Use((features.FRAMEWORK_TRAINER,), "aged", "_absent"),))
    monkeypatch.setitem(import_check._LIBRARIES, "aged", (library,))
    import_check.check_imports(["aged", *others])
    with contextlib.nullcontext() if others else pytest.raises(ConfigError, match=r"needs aged\._absent"):
        importlib.import_module("aged")
    sys.modules.pop("aged", None)
    assert ("will be refused if it trains with aged" in capsys.readouterr().err) == bool(others)


def test_a_newer_release_of_datasets_keeps_its_stream_positions_and_an_older_one_says_why_not(monkeypatch):
    datasets = pytest.importorskip("datasets", minversion="5.2")
    stream = datasets.Dataset.from_dict({"x": [1, 2]}).to_iterable_dataset().shuffle(0)
    monkeypatch.setattr(datasets, "__version__", "5.99.0")
    assert why_no_cursor(stream) == ""
    monkeypatch.setattr(datasets, "__version__", "3.6.0")
    assert "needs datasets 5.2 or newer" in why_no_cursor(stream)


def test_a_missing_name_refuses_only_the_jobs_that_use_its_part_of_torch(monkeypatch):
    from torch.distributed.fsdp import FullyShardedDataParallel, _runtime_utils
    from torch.distributed.pipelining.schedules import PipelineScheduleSingle, ScheduleGPipe

    monkeypatch.delattr(_runtime_utils, "_reshard")
    monkeypatch.delattr(PipelineScheduleSingle, "_initialize_stage")
    monkeypatch.delattr(torch.nn.parallel.DistributedDataParallel, "_pre_forward")
    _check_torch([torch.nn.Linear(1, 1)])
    for kind, name in ((FullyShardedDataParallel, "_reshard"), (torch.nn.parallel.DistributedDataParallel, "_pre_for")):
        torch.nn.Module.__init__(wrapper := object.__new__(kind))
        with pytest.raises(ConfigError, match=name):
            holdfast.protect(torch.nn.Sequential(wrapper))
    _schedule = object.__new__(ScheduleGPipe)
    with pytest.raises(ConfigError, match="_initialize_stage"):
        holdfast.protect(torch.nn.Linear(1, 1))
    del _schedule


def test_without_a_name_for_skipping_weights_they_are_loaded_with_a_warning(monkeypatch, capsys):
    from holdfast.runtime.protect.frameworks.transformers import initial_weights

    accelerator = SimpleNamespace(is_fsdp2=True)
    trainer = SimpleNamespace(accelerator=accelerator, is_deepspeed_enabled=False, model=torch.nn.Linear(1, 1))
    monkeypatch.setattr(initial_weights, "uses_fsdp2", lambda _: True)
    monkeypatch.setattr(initial_weights, "_is_sharded_by_fsdp2", lambda _: True)
    monkeypatch.delattr(torch.utils._python_dispatch, "_get_current_dispatch_mode")
    assert not initial_weights.InitialWeights(trainer, contextlib.ExitStack()).are_skipped
    assert "recoveries will be slower, because" in capsys.readouterr().err


def test_holdfast_run_prints_the_error_alone_and_exits_with_2(monkeypatch, capfd):
    from torch.distributed.elastic.multiprocessing import api

    monkeypatch.delattr(api, "_terminate_process_handler")
    with mock.patch.dict(os.environ):
        assert run_command.main(["--standbys", "0", __file__]) == 2
    (line,) = capfd.readouterr().err.splitlines()
    assert line.startswith("holdfast: error: holdfast run needs torch.distributed.elastic.multiprocessing.api._term")


def test_a_rebuildable_group_forwards_every_collective_of_this_torch():
    methods = {name: getattr(dist.ProcessGroup, name).__doc__ or "" for name in dir(dist.ProcessGroup)}
    collectives = {name for name, about in methods.items() if "-> c10d::Work" in about or "c10d.Work\n" in about}
    assert "allreduce" in collectives
    assert collectives - set(OPERATIONS) <= {"_end_coalescing", "reconfigure"}


@pytest.mark.parametrize(
    ("installed", "warning"), [("2.8.1", "older"), ("2.9.0", ""), ("2.16.3+cu130", ""), ("2.17.0.dev20270101", "newer")]
)
def test_a_version_outside_the_tested_range_gets_one_warning_from_the_first_process(
    installed, warning, monkeypatch, capsys
):
    monkeypatch.setitem(sys.modules, "some_library", SimpleNamespace(__version__=installed))
    library = Library("some_library", "2.9", "2.16", ())
    for variables in ({"RANK": "1"}, {env.INCARNATION: "1"}):
        with mock.patch.dict(os.environ, variables):
            requirements.require(library, features.PROTECT)
    assert capsys.readouterr().err == ""
    requirements.require(library, features.PROTECT)
    requirements.require(library, features.TRAINER)
    lines = capsys.readouterr().err.splitlines()
    assert [f"some_library {installed} is {warning} than" in line for line in lines] == [True] * bool(warning)


@pytest.mark.parametrize(("installed", "age"), [("0.15.3", "older"), ("0.99.0", "newer")])
def test_an_untested_release_of_megatron_gets_one_warning(installed, age, monkeypatch, capsys):
    monkeypatch.setattr(pytest.importorskip(MEGATRON.name), "__version__", installed)
    with mock.patch("holdfast.runtime.protect.assembly._check_torch", side_effect=InterruptedError):
        for _ in range(2):
            with pytest.raises(InterruptedError):  # The next check is reached.
                start_megatron()
    assert capsys.readouterr().err.count(f"megatron.core {installed} is {age} than") == 1


def test_the_launcher_warns_about_a_newer_torch(monkeypatch, capfd):
    monkeypatch.setattr(run_command, "TORCH", replace(TORCH, oldest="1.0", newest="1.13"))
    with mock.patch.dict(os.environ):
        run_command.parse([__file__])
    assert capfd.readouterr().err.count(f"warning: torch {torch.__version__} is newer than") == 1


@pytest.mark.parametrize(("option", "needed"), run_command.torch_compat.NEWER_OPTIONS.items())
def test_an_option_of_a_newer_torchrun_is_accepted_or_names_the_version_that_it_needs(option, needed):
    parser = run_command.build_parser()
    if TORCH.at_least(needed):
        assert option in parser._option_string_actions
    else:
        with pytest.raises(run_command.Stopped, match=f"{option} needs torch {needed} or newer"):
            parser.parse_args([option, "train.py"])
