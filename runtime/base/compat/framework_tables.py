"""The private names of the training frameworks that Holdfast uses, and the public ones that it replaces.

A caller may test for a name with hasattr() or getattr() only if it is listed here, so that a rename is never silent.
A framework whose loop Holdfast protects lists the names for that in its own folder (runtime/protect/frameworks).
"""

from typing import Final

from .features import FRAMEWORK_LOOP, FRAMEWORK_TRAINER, LAUNCH_COMMAND, PIPELINING, SAVED_NAMES, STREAMS, TRAINER
from .library import Library, Use

_TRAINER: Final = (FRAMEWORK_TRAINER,)
_LOOP: Final = (FRAMEWORK_LOOP,)

TRANSFORMERS: Final = Library(
    "transformers",
    "4.51",
    "5.27",
    (
        Use((TRAINER,), "transformers.modeling_utils:PreTrainedModel", "_init_weights"),
        Use((SAVED_NAMES,), "transformers.conversion_mapping", "get_model_conversion_mapping"),
        Use(
            (SAVED_NAMES,),
            "transformers.core_model_loading",
            "WeightConverter WeightRenaming dot_natural_key rename_source_key revert_weight_conversion",
        ),
    ),
    ((SAVED_NAMES, "5.0"),),
)

ACCELERATE: Final = Library(
    "accelerate",
    "1.4",
    "1.16",
    (
        Use(
            (*_TRAINER, *_LOOP),
            "accelerate:Accelerator",
            "self._models self._optimizers self._schedulers self._custom_objects",
        ),
        Use(_LOOP, "accelerate:Accelerator", "self._save_model_state_pre_hook self._load_model_state_pre_hook"),
        Use(_TRAINER, "accelerate.data_loader:DataLoaderDispatcher", "self._drop_last"),
        Use(
            (LAUNCH_COMMAND,),
            "accelerate.commands.launch",
            "main simple_launcher tpu_launcher tpu_pod_launcher sagemaker_launcher",
        ),
    ),
)

DATASETS: Final = Library(
    "datasets",
    "4.4",
    "5.3",
    tuple(
        Use((STREAMS,), f"datasets.iterable_dataset:{owner}", names)
        for owner, names in {
            "IterableDataset": "_prepare_ex_iterable_for_iteration self._ex_iterable self._starting_state_dict",
            "CyclingMultiSourcesExamplesIterable": "_get_indices_iterator _iter_arrow self._state_dict",
            "InterleavedShardsExamplesIterable": "self._interleaved",
        }.items()
    ),
    ((STREAMS, "5.2"),),
)

_RUNTIME: Final = "deepspeed.runtime"
_SCALE: Final = "self.cur_scale self.cur_iter self.last_overflow_iter"
_FP16: Final = "self.loss_scale_config>=0.19 self.fp16_groups"
_ZERO: Final = "self.loss_scaler self.overflow self.torch_autocast_gradscaler"

DEEPSPEED: Final = Library(
    "deepspeed",
    "0.18",
    "0.20",
    (
        Use((LAUNCH_COMMAND,), "deepspeed.launcher.runner", "main parse_args fetch_hostfile"),
        Use((LAUNCH_COMMAND,), "deepspeed.launcher.launch", "main"),
        *(
            Use(_LOOP, f"{_RUNTIME}.{owner}", names)
            for owner, names in {
                "engine:DeepSpeedEngine": (
                    "_take_model_step _backward_prologue self._config self._step_applied self._global_grad_norm "
                    "self.global_steps self.global_samples self.micro_steps self.skipped_steps self.basic_optimizer "
                    "self.torch_autocast_z0_gradscaler>=0.19"
                ),
                "fp16.loss_scaler:DynamicLossScaler": f"{_SCALE} self.cur_hysteresis",
                "fp16.loss_scaler:LossScaleConfig": " ".join(f"{name}>=0.19" for name in _SCALE.split()),
                "fp16.fused_optimizer:FP16_Optimizer": f"{_FP16} self.fp32_groups_flat",
                "fp16.unfused_optimizer:FP16_UnfusedOptimizer": f"{_FP16} self.fp32_groups",
                "bf16_optimizer:BF16_Optimizer": (
                    "self.bf16_groups self.bf16_groups_flat self.fp32_groups_flat_partition self.real_dp_process_group"
                ),
                "zero.stage_1_and_2:DeepSpeedZeroOptimizer": (
                    f"{_ZERO} self.bit16_groups self.bit16_groups_flat self.single_partition_of_fp32_groups "
                    "self.real_dp_process_group self.params_in_partition self.cpu_offload "
                    "_lazy_init_hp_params_optimizer_state"
                ),
                "zero.stage3:DeepSpeedZeroOptimizer_Stage3": (
                    f"{_ZERO} self.fp16_groups self.fp32_partitioned_groups_flat self.sub_group_to_group_id"
                ),
                "lr_schedules:WarmupLR": "self._last_lr",
            }.items()
        ),
        Use(
            (PIPELINING,),
            f"{_RUNTIME}.pipe.module:PipelineModule",
            "self._layer_specs self._local_start self._local_stop self.tied_comms self.micro_offset",
        ),
    ),
)


def _of_megatron(owner: str, names: str, *, if_used: str = "") -> Use:
    """Older releases lack some of these names, and work without them."""
    return Use(_LOOP, f"megatron.core.{owner}", " ".join(f"{name}>=0.16" for name in names.split()), if_used=if_used)


MEGATRON: Final = Library(
    "megatron.core",
    "0.16",
    "0.21",
    (
        # Its classes are recognized by their names.
        _of_megatron("transformer.module", "MegatronModule Float16Module"),
        _of_megatron("distributed.data_parallel_base", "_BaseDataParallel"),
        _of_megatron("optimizer", "MegatronOptimizer DistributedOptimizer"),
        _of_megatron("optimizer_param_scheduler:OptimizerParamScheduler", "self.num_steps"),
        _of_megatron("tensor_parallel.random", "get_cuda_rng_tracker"),
        _of_megatron("models.gpt:GPTModel", "self.vp_stage", if_used="GPTModel"),
        _of_megatron("distributed:DistributedDataParallel", "start_param_sync self.ddp_config"),
        _of_megatron(
            "distributed:DistributedDataParallelConfig",
            "self.use_distributed_optimizer self.overlap_param_gather self.use_megatron_fsdp",
        ),
        _of_megatron("optimizer:OptimizerConfig", "self.optimizer_cpu_offload self.use_precision_aware_optimizer"),
        _of_megatron("optimizer:ChainedOptimizer", "self.chained_optimizers"),
        _of_megatron("optimizer:Float16OptimizerWithFloat16Params", "self.optimizer self.grad_scaler self.main_param"),
        _of_megatron(
            "optimizer:DistributedOptimizer",
            "self.model_fp32_groups self.shard_fp32_groups self.model_param_gbuf_map self.gbuf_ranges",
            if_used="DistributedOptimizer",
        ),
    ),
)
