"""The private names of torch that Holdfast uses, and the public ones that it replaces.

A caller may test for a name with hasattr() or getattr() only if it is listed here, so that a rename is never silent.
"""

from typing import Final

from .features import (
    AMD_GPUS,
    AUDIT,
    CUDA,
    GLOO,
    JOIN,
    NCCL,
    NUMA_BINDING,
    NVIDIA_GPUS,
    PIPELINING,
    PLUGIN,
    PROTECT,
    REBUILDABLE_GROUPS,
    RUN,
    SKIPPED_WEIGHTS,
    TRAINER,
    TRAINER_WITH_GROUP,
    WRAPPERS,
)
from .library import Library, Use

_ELASTIC: Final = "torch.distributed.elastic"
_C10D: Final = "torch.distributed.distributed_c10d"
_DDP: Final = "torch.nn.parallel:DistributedDataParallel"
_LOADER: Final = "torch.utils.data.dataloader"
_FSDP: Final = "torch.distributed.fsdp"
_FSDP2: Final = f"{_FSDP}._fully_shard"
_DTENSOR: Final = "torch.distributed.tensor"
_ZERO: Final = "torch.distributed.optim"
_CHECKPOINTED: Final = "torch.distributed.algorithms._checkpoint.checkpoint_wrapper"
_SCHEDULES: Final = "torch.distributed.pipelining.schedules"
_FSDP1: Final = "FullyShardedDataParallel"
_REPLICATED: Final = "DistributedDataParallel"
_BOTH: Final = (TRAINER, PROTECT)

_LAUNCHER: Final = (
    Use((RUN,), "torch.distributed.run", "run"),
    Use((RUN,), "torch.distributed.launcher.api", "LocalElasticAgent"),
    Use(
        (RUN,),
        f"{_ELASTIC}.agent.server.local_elastic_agent:LocalElasticAgent",
        "_invoke_run _rendezvous _start_workers _monitor_workers _restart_workers _stop_workers _shutdown "
        "_exit_barrier self._pcontext self._remaining_restarts",
    ),
    Use((RUN,), f"{_ELASTIC}.multiprocessing.api", "get_subprocess_handler _terminate_process_handler"),
    Use((RUN,), f"{_ELASTIC}.multiprocessing.api:SubprocessContext", "close"),
    Use((RUN,), f"{_ELASTIC}.rendezvous.c10d_rendezvous_backend", "TCPStore"),
    Use((RUN,), f"{_ELASTIC}.rendezvous.static_tcp_rendezvous", "TCPStore"),
    Use((RUN,), f"{_ELASTIC}.rendezvous.dynamic_rendezvous:DynamicRendezvousHandler", "_stop_heartbeats"),
    Use((RUN,), f"{_ELASTIC}.rendezvous.utils", "_matches_machine_hostname"),
    Use((RUN,), "torch.distributed.rendezvous", "_create_c10d_store"),
    Use((NVIDIA_GPUS,), "torch.cuda", "_device_count_nvml _raw_device_uuid_nvml"),
    Use((AMD_GPUS,), "torch.cuda", "_device_count_amdsmi"),
    Use((NUMA_BINDING,), "torch.numa.binding", "_maybe_wrap_command_args_with_numa_binding>=2.11"),
)

_TENSORS_AND_MODULES: Final = (
    Use(_BOTH, "torch", "_foreach_norm _foreach_copy_ _foreach_add_ _foreach_mul_ _GLOBAL_DEVICE_CONTEXT"),
    Use(_BOTH, "torch:Tensor", "_version _base"),
    Use((PROTECT,), "torch:Tensor", "_backward_hooks"),
    Use((PROTECT,), "torch.nn:Module", "self._backward_hooks"),
    Use(
        (JOIN,),
        "torch.distributed.algorithms.join:Join",
        "__enter__ __exit__ self._enable self._throw_on_early_termination self._device self._process_group",
    ),
    Use(
        _BOTH,
        "torch._C",
        "_has_storage _storage_Use_Count _is_fwd_grad_enabled DisableTorchFunctionSubclass",
    ),
    Use((SKIPPED_WEIGHTS,), "torch.utils._python_dispatch", "TorchDispatchMode _get_current_dispatch_mode"),
    Use((SKIPPED_WEIGHTS,), "torch._ops:OpOverload", "self._schema"),
    Use((SKIPPED_WEIGHTS,), "torch.ops:aten", "_to_copy"),
    Use((AUDIT,), "torch.utils._python_dispatch", "_get_current_dispatch_mode _pop_mode _push_mode"),
    Use((AUDIT,), "torch.utils._python_dispatch:TorchDispatchMode", "ignore_compile_internals"),
    Use(_BOTH, "torch.autograd.grad_mode", "_unsafe_preserve_version_counter"),
    Use(
        _BOTH,
        "torch.nn:Module",
        "_compiled_call_impl self._parameters self._buffers self._modules self._non_persistent_buffers_set "
        "self._forward_hooks self._forward_hooks_with_kwargs self._forward_pre_hooks self._state_dict_pre_hooks",
    ),
    Use(
        _BOTH,
        "torch.utils._pytree",
        "tree_leaves tree_map_only tree_flatten tree_unflatten treespec_dumps treespec_loads",
    ),
    Use(_BOTH, "torch.optim.lr_scheduler:LRScheduler", "self._last_lr"),
    Use((PROTECT, WRAPPERS), "torch._dynamo.eval_frame:OptimizedModule", "self._orig_mod", if_used="OptimizedModule"),
    Use((TRAINER,), "torch:UntypedStorage", "_cdata"),
    Use((TRAINER,), "torch._C:_autograd", "_get_sequence_nr _top_saved_tensors_default_hooks"),
    Use((TRAINER,), "torch._C:_FunctionBase", "_sequence_nr"),
    Use((TRAINER,), "torch._C:_functions.MmBackward0", "_input_metadata _saved_mat2_sym_sizes _saved_mat2_sym_strides"),
    Use((TRAINER,), "torch.utils.checkpoint:CheckpointFunction._backward_cls", "_forward_cls"),
    Use(_BOTH, "torch.overrides", "_get_current_function_mode_stack"),
    Use((TRAINER,), "torch.overrides", "_pop_mode_temporarily"),
    Use((TRAINER,), "torch.utils._python_dispatch", "_disable_current_modes"),
    Use((TRAINER,), "torch.utils.checkpoint", "_checkpoint_hook _Holder"),
    Use((TRAINER,), "torch:Tensor", "_backward_hooks _post_accumulate_grad_hooks"),
    Use((TRAINER,), "torch.optim.optimizer", "_global_optimizer_pre_hooks _global_optimizer_post_hooks"),
    Use((TRAINER,), "torch.optim:Optimizer", "self._optimizer_step_pre_hooks self._optimizer_step_post_hooks"),
    Use((PROTECT,), "torch.optim:Optimizer", "self._optimizer_step_pre_hooks self._optimizer_state_dict_post_hooks"),
    Use((PROTECT,), f"{_DTENSOR}:DTensor", "_local_tensor", if_used="DTensor"),
    Use((PROTECT,), f"{_DTENSOR}.placement_types", "_StridedShard", if_used="DTensor"),
    Use((PROTECT,), f"{_ZERO}:ZeroRedundancyOptimizer", "self._overlap_with_ddp", if_used="ZeroRedundancyOptimizer"),
    Use(
        (PROTECT,),
        f"{_FSDP}:FullyShardedDataParallel",
        "self._use_orig_params self._fsdp_wrapped_module self._handle",
        if_used=_FSDP1,
    ),
    Use((PROTECT,), f"{_FSDP}._runtime_utils", "_reshard", if_used=_FSDP1),
    Use((PROTECT,), f"{_FSDP}._flat_param:FlatParamHandle", "self._local_shard", if_used=_FSDP1),
    Use((PIPELINING,), f"{_SCHEDULES}:PipelineScheduleSingle", "_initialize_stage", if_imported=_SCHEDULES),
    Use((PIPELINING,), f"{_SCHEDULES}:PipelineScheduleMulti", "_initialize_stages", if_imported=_SCHEDULES),
    Use(
        (PROTECT,), f"{_CHECKPOINTED}:ActivationWrapper", "self._checkpoint_wrapped_module", if_used="ActivationWrapper"
    ),
    Use((CUDA,), "torch._C", "_cuda_hasPrimaryContext"),
)

_DATA: Final = (
    Use(_BOTH, f"{_LOADER}:DataLoader", "_get_iterator _index_sampler _auto_collation self._iterator"),
    Use(_BOTH, _LOADER, "_BaseDataLoaderIter _DatasetKind"),
    Use((PROTECT,), f"{_LOADER}:_SingleProcessDataLoaderIter", "self._dataset_fetcher"),
    Use(_BOTH, f"{_LOADER}:_BaseDataLoaderIter", "self._base_seed self._num_yielded self._dataset self._index_sampler"),
    Use(_BOTH, f"{_LOADER}:_BaseDataLoaderIter", "_next_data self._auto_collation self._collate_fn self._timeout"),
    Use(_BOTH, "torch.utils.data._utils.signal_handling", "_set_SIGCHLD_handler"),
)

_DATA_PARALLEL: Final = (
    Use(
        (PROTECT,),
        _DDP,
        "_pre_forward _get_ddp_logging_data _build_params_for_reducer "
        "_ddp_init_helper _remove_autograd_hooks _register_builtin_comm_hook "
        "self._use_python_reducer self._delay_all_reduce_all_params self._static_graph_delay_allreduce_enqueued "
        "self._has_rebuilt_buckets self._comm_hooks",
        if_used=_REPLICATED,
    ),
    Use(
        (PROTECT,),
        "torch.distributed:Reducer",
        "_push_all_rebuilt_params _rebuild_buckets _get_zeros_like_grad_buckets _set_static_graph "
        "_set_mixed_precision_param_dtype _set_optimizer_in_backward",
        if_used=_REPLICATED,
    ),
)

_SCALER: Final = (Use((PROTECT,), "torch.amp:GradScaler", "self._scale", if_used="GradScaler"),)

_PROCESS_GROUPS: Final = (
    Use(
        (REBUILDABLE_GROUPS,),
        _C10D,
        "_new_process_group_helper _unregister_process_group _add_ephemeral_timeout_for_all_pgs "
        "batch_isend_irecv<2.14 _check_p2p_op_list<2.14 _tensor_to_object rendezvous "
        "_remove_flight_recorder_hook>=2.16",
    ),
    Use(
        (REBUILDABLE_GROUPS,),
        f"{_C10D}:_World",
        "pg_names pg_backend_config pg_to_tag tags_to_pg pg_flight_recorder_hooks>=2.15",
    ),
    Use(
        (REBUILDABLE_GROUPS,),
        "torch.distributed:ProcessGroup",
        "_start_coalescing _end_coalescing _allgather_base _reduce_scatter_base",
    ),
    Use((REBUILDABLE_GROUPS,), "torch._C:_distributed_c10d", "_create_work_from_future"),
    Use((REBUILDABLE_GROUPS,), "torch.distributed.utils", "_sync_params_and_buffers"),
    Use((TRAINER,), _C10D, "_new_process_group_helper"),
    Use((TRAINER_WITH_GROUP,), _C10D, "_nccl2_options>=2.15"),
    Use(_BOTH, _C10D, "_world"),
    Use(_BOTH, f"{_C10D}:_World", "pg_map"),
    Use(_BOTH, "torch.distributed:ProcessGroup", "_get_backend _device_types"),
    Use(_BOTH, "torch._C:_distributed_c10d.Backend.Options", "_timeout"),
    Use(_BOTH, "torch._C:_distributed_c10d", "_dump_fr_trace_json"),
    Use((NCCL,), "torch._C:_distributed_c10d", "_dump_nccl_trace_json"),
    Use((NCCL, GLOO, PLUGIN), "torch._C:_distributed_c10d.Backend", "_allgather_base"),
    Use((NCCL,), "torch.distributed:ProcessGroupNCCL.Options", "_timeout"),
    Use((NCCL,), "torch._C:_distributed_c10d.ProcessGroupNCCL", "_comm_ptr<2.16 _group_end<2.16"),
    Use((GLOO,), "torch.distributed:ProcessGroupGloo", "_Options"),
    Use((GLOO,), "torch.distributed:ProcessGroupGloo._Options", "_devices _threads _timeout"),
    Use((TRAINER,), "torch.distributed:Backend", "_plugins"),
    Use((PLUGIN,), "torch._C:_distributed_c10d", "_DistributedBackendOptions"),
)

TORCH: Final = Library(
    "torch",
    "2.10",
    "2.16",
    (*_LAUNCHER, *_TENSORS_AND_MODULES, *_DATA, *_DATA_PARALLEL, *_SCALER, *_PROCESS_GROUPS),
)
PYTHON: Final = ("3.14", "3.14")
"""The oldest and the newest tested release of Python."""
