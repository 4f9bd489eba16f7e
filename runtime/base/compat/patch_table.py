"""Every function or attribute of another package that Holdfast replaces, with the reason and the test.

tests/unit/project/test_patches.py fails for a patch that is not listed here, or in the table of its framework's folder
(runtime/protect/frameworks).
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Patch:
    """The replacements that one source file makes for one purpose."""

    source: str
    targets: str
    """Separated by spaces. A method that is replaced on a single object has the name of its class."""
    reason: str
    test: str
    """A file in tests/."""


_LAUNCHER: Final = (
    Patch(
        "launcher/agent/torch_compat.py",
        "launcher.api.LocalElasticAgent api.get_subprocess_handler api._terminate_process_handler "
        "SubprocessContext.close",
        "Run Holdfast's agent, fork ranks from standbys, and save before ranks are terminated.",
        "unit/launcher/agent/test_torch_compat.py",
    ),
    Patch(
        "launcher/agent/torch_compat.py",
        "c10d_rendezvous_backend.TCPStore static_tcp_rendezvous.TCPStore",
        "Bind the store to one address.",
        "unit/launcher/agent/test_torch_compat.py",
    ),
    Patch(
        "launcher/agent/forkserver/own_store.py",
        "rendezvous._create_c10d_store",
        "Let a script choose another port than that of the agent's store.",
        "multiprocess/test_fresh.py",
    ),
    Patch(
        "launcher/agent/forkserver/lazy_groups.py",
        "distributed_c10d._new_process_group_helper distributed_c10d._nccl2_options distributed.barrier",
        "In a Trainer's replacement, keep the script's own groups from waiting for the other ranks.",
        "gpu/test_own_groups.py",
    ),
    Patch(
        "launcher/cli/launcher_probe.py",
        "torch.distributed.run.run launch.simple_launcher launch.tpu_launcher launch.tpu_pod_launcher "
        "launch.sagemaker_launcher",
        "In a separate process, learn what another launcher would start.",
        "interop/test_launch_commands.py",
    ),
    Patch(
        "runtime/base/children/sitecustomize.py",
        "torch.distributed.run.run transformers.Trainer.train lightning.Trainer.fit",
        "Under --protect, hand the training of a child process over to `holdfast run`.",
        "multiprocess/test_handover.py",
    ),
)
"""torchrun offers no way to replace one rank, or to choose its agent."""

_PYTHON: Final = (
    Patch(
        "launcher/agent/forkserver/run_script.py",
        "sys.orig_argv sys.last_type sys.last_value sys.last_traceback sys.unraisablehook sys.excepthook "
        "threading.excepthook multiprocessing.process.ORIGINAL_DIR",
        "Start and end a script as `python` does.",
        "unit/launcher/agent/forkserver/test_run_script.py",
    ),
    Patch(
        "launcher/agent/forkserver/run_script.py",
        "DistributedDataParallel.__del__",
        "Avoid a deadlock of torch at exit.",
        "unit/launcher/agent/forkserver/test_run_script.py",
    ),
    Patch(
        "launcher/agent/forkserver/recorded_imports.py",
        "sys.argv os.environ.__getitem__ os.environ.__iter__ os.environ.__setitem__ os.environ.setdefault",
        "In the fork server, find the imports that depend on the rank.",
        "unit/launcher/agent/forkserver/test_standby_pool.py",
    ),
    Patch(
        "launcher/agent/forkserver/early_children.py",
        "subprocess.Popen.__init__ os.system",
        "Keep a program that the setup starts from joining the job, or from destroying files.",
        "multiprocess/test_fresh.py",
    ),
    Patch(
        "runtime/base/compat/import_hooks.py",
        "ModuleSpec.loader ModuleSpec.__class__",
        "Patch a library when it is imported, also in environments that have only the standard library.",
        "unit/runtime/heuristics/test_repeat.py",
    ),
    Patch(
        "runtime/base/rank/excepthook.py",
        "sys.excepthook",
        "Report the exception of a rank, unless it only follows from the loss of another.",
        "unit/runtime/base/rank/test_excepthook.py",
    ),
    Patch(
        "proto/unfinished_line.py",
        "FileIO.write",
        "Know whether a progress bar has left a line unfinished, if stderr is a pipe.",
        "unit/proto/test_log.py",
    ),
    Patch(
        "proto/inputs/terminal.py",
        "sys.stdout sys.stderr",
        "Let commands print any text, even after their reader has gone.",
        "unit/proto/test_inputs.py",
    ),
    Patch(
        "proto/net/tls/channels.py",
        "threading.Condition.wait",
        "Keep one gRPC call from taking the GIL ten times a second.",
        "unit/proto/net/test_channel.py",
    ),
)
"""A rank is a fork that must behave like a fresh interpreter."""

_REPEATED_SETUP: Final = (
    Patch(
        "runtime/heuristics/file_guard/interceptor.py",
        "builtins.open os.open os.mkdir os.rmdir os.remove os.unlink os.rename os.replace os.truncate "
        "os.link os.symlink shutil.copyfile shutil.rmtree",
        "Keep a repeated setup from destroying files, let repeated steps remove them, and undo a trial's changes.",
        "multiprocess/test_repeated_setup.py",
    ),
    Patch(
        "runtime/heuristics/file_guard/edits.py",
        "FileIO.write FileIO.truncate",
        "Undo what a repeated setup changes in place, through the streams that it opens.",
        "property/test_repeated_files.py",
    ),
    Patch(
        "runtime/heuristics/file_guard/interceptor.py",
        "os.stat os.lstat os.chmod os.utime os.access os.listdir os.scandir",
        "Show a standby its own changes to files, which the running job must not see.",
        "unit/runtime/heuristics/test_repeat.py",
    ),
    Patch(
        "runtime/heuristics/hooks.py",
        "torch.save",
        "A kill must not leave half a file.",
        "unit/runtime/heuristics/test_repeat.py",
    ),
    Patch(
        "runtime/heuristics/trackers/frameworks.py",
        "transformers.Trainer.__init__ Accelerator.__init__ lightning.Trainer.__init__ CSVLogger.__init__ "
        "TensorBoardLogger.__init__ CSVLogger._get_next_version TensorBoardLogger._get_next_version "
        "ModelCheckpoint.__init__ integration_utils.default_logdir training_args.default_logdir",
        "Keep the job's outputs in one folder.",
        "interop/test_trackers.py",
    ),
    Patch(
        "runtime/heuristics/trackers/frameworks.py",
        "hydra.core.utils.datetime SaveConfigCallback.setup cli.get_filesystem LightningArgumentParser.save",
        "Keep Hydra's folder, and let LightningCLI accept its own config.yaml.",
        "unit/runtime/heuristics/test_repeat.py",
    ),
    Patch(
        "runtime/heuristics/trackers/frameworks.py",
        "swift.utils.utils.add_version_to_work_dir",
        "Keep the output folder of ms-swift.",
        "programs/rows/swift.py",
    ),
    Patch(
        "runtime/heuristics/trackers/runs.py",
        "wandb.init Config._sanitize Run.__class__ MlflowClient.create_run MlflowClient.log_param "
        "MlflowClient.log_batch SummaryWriter.__init__",
        "Continue the trackers' runs.",
        "interop/test_trackers.py",
    ),
    Patch(
        "runtime/heuristics/stream_seeds.py",
        "IterableDataset.shuffle datasets.interleave_datasets",
        "Give an unseeded stream the same order in every setup.",
        "unit/runtime/heuristics/test_repeat.py",
    ),
    Patch(
        "runtime/heuristics/trackers/csv_logs.py",
        "_ExperimentWriter._check_log_dir_exists _ExperimentWriter.save",
        "Append to Lightning's CSV log.",
        "interop/test_recovery.py",
    ),
)
"""A restarted rank runs the script's setup again. A library that lacks one of these names is left alone."""

_TORCH: Final = (
    Patch(
        "runtime/base/torch_compat.py",
        "DistributedDataParallel._pre_forward DistributedDataParallel.reducer "
        "DistributedDataParallel._has_rebuilt_buckets",
        "Fix the order of DDP's buckets, on which the rounding of gradients depends.",
        "multiprocess/test_buckets.py",
    ),
    Patch(
        "runtime/base/torch_compat.py",
        "DataLoader.__init__ DataLoader._get_iterator _BaseDataLoaderIter.__init__ _BaseDataLoaderIter._next_data",
        "Restore the seeds of loader workers, resume their streams, and see the reads behind a loader's wrapper.",
        "unit/runtime/base/test_torch_compat.py",
    ),
    Patch(
        "runtime/base/torch_compat.py",
        "distributed_c10d._new_process_group_helper distributed_c10d.rendezvous "
        "distributed_c10d._add_ephemeral_timeout_for_all_pgs distributed_c10d.batch_isend_irecv",
        "Create process groups that can be connected later, for --warm-standbys.",
        "multiprocess/test_rebuildable_groups.py",
    ),
    Patch(
        "runtime/protect/data/position.py",
        "DataLoader.sampler DataLoader.batch_sampler",
        "Read the rest of an epoch after a resize.",
        "unit/runtime/protect/data/test_loader.py",
    ),
    Patch(
        "runtime/base/data/anchors/stages.py",
        "CyclingMultiSourcesExamplesIterable._get_indices_iterator",
        "Record which source an interleaved stream reads.",
        "interop/test_stream_anchors.py",
    ),
    Patch(
        "runtime/heuristics/file_guard/interceptor.py",
        "safetensors.serialize_file",
        "See the files that the steps of a trial write through this C library.",
        "unit/runtime/heuristics/test_step_watch.py",
    ),
    Patch(
        "runtime/heuristics/file_guard/step_watch.py",
        "Tokenizer.save",
        "See which files the steps of a trial change, so that it can undo that.",
        "unit/runtime/heuristics/test_step_watch.py",
    ),
    Patch(
        "runtime/heuristics/search/step_digests.py",
        "torch.autograd.backward",
        "See the loss of each step under `holdfast check`.",
        "multiprocess/test_check.py",
    ),
    Patch(
        "runtime/protect/uneven_inputs.py",
        "Join.__enter__ Join.__exit__",
        "Refuse a loop whose ranks count different numbers of steps.",
        "multiprocess/test_uneven_inputs.py",
    ),
    Patch(
        "runtime/protect/restart/pipelining.py",
        "PipelineScheduleSingle._initialize_stage PipelineScheduleMulti._initialize_stages",
        "Hide the shape inference that a restarted process repeats.",
        "unit/runtime/protect/state/test_model_parts.py",
    ),
    Patch(
        "runtime/protect/state/value_guard.py",
        "Parameter.__class__",
        "Notice when a script uses a weight whose initialization build() has deferred.",
        "unit/runtime/protect/state/test_build.py",
    ),
    Patch(
        "runtime/protect/state/objects.py",
        "Optimizer.add_param_group",
        "Accept a group that has been restored, when the setup adds it again.",
        "unit/runtime/protect/state/test_script_state.py",
    ),
    Patch(
        "runtime/trainer/model/partial_forward.py",
        "Module.forward Module._compiled_call_impl",
        "Skip the blocks of other stages while the model's own forward pass runs.",
        "unit/runtime/trainer/model/test_split.py",
    ),
    Patch(
        "runtime/trainer/model/slices/forward.py",
        "Module.forward",
        "Run the slices of a layer under tensor parallelism.",
        "unit/runtime/trainer/model/test_slices.py",
    ),
)
"""State and moments that torch has no hook for."""

_FRAMEWORKS: Final = (
    Patch(
        "runtime/protect/frameworks/callback_roster.py",
        "CallbackHandler.callbacks lightning.Trainer.callbacks",
        "Observe which callback stops the loop.",
        "interop/test_resume.py",
    ),
    Patch(
        "runtime/heuristics/attributes/flags/watch.py",
        "Callback.* frame.f_trace",
        "Observe what the block that a once-only flag of the program's own class guards changes.",
        "unit/runtime/heuristics/attributes/test_flags.py",
    ),
    Patch(
        "runtime/protect/state/forms/deepspeed/state.py",
        "DeepSpeedEngine._backward_prologue DeepSpeedEngine._take_model_step",
        "Wait for the snapshot before an update, and notice accumulated gradients.",
        "interop/test_recovery.py",
    ),
    Patch(
        "runtime/protect/state/forms/deepspeed/pipeline.py",
        "PipelineEngine.data_iterator",
        "Count the batches of a loader that has no state_dict(), and return to its position.",
        "interop/test_pipelines.py",
    ),
)
"""Their callbacks cannot continue in the middle of an epoch."""

PATCHES: Final = (*_LAUNCHER, *_PYTHON, *_REPEATED_SETUP, *_TORCH, *_FRAMEWORKS)
