"""Megatron Core's GPT with dropout, its schedules, DDP wrapper, optimizer and scheduler. For versions 0.16 to 0.21.

Megatron has no CPU mode, so this script redirects its uses of CUDA to the CPU.
"""

import importlib.util
import logging
import multiprocessing
from pathlib import Path

import torch
import torch.distributed as dist
from common import VOCABULARY, arguments
from loops import save_parts, seed_all
from megatron.core import dist_checkpointing, parallel_state
from megatron.core.distributed import DistributedDataParallel, DistributedDataParallelConfig, finalize_model_grads
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import DistributedOptimizer, OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.tensor_parallel import random
from megatron.core.transformer import TransformerConfig
from megatron.core.transformer.module import Float16Module

LENGTH = 8
WRITER = "megatron.core.dist_checkpointing.strategies.filesystem_async"


def use_cpu():
    def on_cpu(make):
        return lambda *args, **named: make(
            *args, **named | ({"device": "cpu"} if named.get("device") == "cuda" else {})
        )

    for name in ("tensor", "zeros", "ones", "empty"):
        setattr(torch, name, on_cpu(getattr(torch, name)))
    type_of = torch.Tensor.type
    torch.Tensor.type = lambda one, *to: type_of(one, *to) if to else type_of(one).replace("torch.", "torch.cuda.")
    torch.Tensor.cuda = lambda one, *_, **__: one
    torch.cuda.current_device = lambda: "cpu"
    torch.cuda.synchronize = lambda: None
    torch.cuda.current_stream = torch.cpu.current_stream
    torch.cuda.is_current_stream_capturing = lambda: False
    torch.cuda.manual_seed = torch.default_generator.manual_seed
    torch.cuda.get_rng_state = random._get_cuda_rng_state = lambda **_: torch.get_rng_state()
    random._set_cuda_rng_state = lambda state, **_: torch.set_rng_state(state)
    logging.getLogger(random.__name__).setLevel(logging.ERROR)  # It warns about uses of the CPU's generator.
    torch.compiler.set_stance("force_eager")


def forward(batches, model):
    tokens = next(batches)
    mask = torch.ones(1, 1, LENGTH, LENGTH, dtype=torch.bool).triu(1)
    losses = model(tokens, torch.arange(LENGTH).expand_as(tokens), mask, labels=tokens.roll(-1, 1))
    return losses, lambda losses: (losses.float().mean(), {})


given = arguments(
    *("--tensor-parallel", "--pipeline", "--distributed-optimizer", "--bf16", "--fp16"),
    *("--overlap", "--gated", "--tied", "--no-dropout", "--save-own", "--load-own"),
)
dist.init_process_group("gloo")
seed_all()
use_cpu()
sizes = {"tensor_model_parallel_size": 1 + given.tensor_parallel, "pipeline_model_parallel_size": 1 + given.pipeline}
parallel_state.initialize_model_parallel(**sizes)
random.model_parallel_cuda_manual_seed(1)
dtype = torch.bfloat16 if given.bf16 else torch.float16 if given.fp16 else torch.float32
precision = {"bf16": given.bf16, "fp16": given.fp16, "params_dtype": dtype}
layers = {"num_layers": 2, "hidden_size": 16, "num_attention_heads": 2, "gated_linear_unit": given.gated}
layers |= {"hidden_dropout": 0, "attention_dropout": 0} if given.no_dropout else {}
config = TransformerConfig(**layers, pipeline_dtype=dtype, **sizes, **precision)
config.finalize_model_grads_func = finalize_model_grads
ends = {
    "pre_process": parallel_state.is_pipeline_first_stage(),
    "post_process": parallel_state.is_pipeline_last_stage(),
}
gpt = GPTModel(
    config, get_gpt_layer_local_spec(), VOCABULARY, LENGTH, **ends, share_embeddings_and_output_weights=given.tied
)
model = Float16Module(config, gpt) if given.bf16 or given.fp16 else gpt
sharding = {"use_distributed_optimizer": given.distributed_optimizer, "overlap_param_gather": given.overlap}
model = DistributedDataParallel(config, DistributedDataParallelConfig(**sharding), model)
scaling = {"initial_loss_scale": 2.0**12, "loss_scale_window": 2, "hysteresis": 1}
optimizer = get_megatron_optimizer(OptimizerConfig(lr=1e-2, min_lr=0, **sharding, **scaling, **precision), [model])
scheduler = OptimizerParamScheduler(optimizer, 1e-3, 1e-2, 0, 2, 100, "linear", 0.01, 0.01, 100, "constant")


def own_state(*, is_loading=False):
    """What Megatron's training script passes to its own checkpoints."""
    group = parallel_state.get_data_parallel_group(with_context_parallel=True)
    metadata = {"distrib_optim_sharding_type": "fully_reshardable", "dp_cp_group": group}
    state = {"model": gpt.sharded_state_dict(metadata=metadata), "scheduler": scheduler.state_dict()}
    return {**state, "optimizer": optimizer.sharded_state_dict(state, is_loading=is_loading, metadata=metadata)}


own_folder = Path("..", "own")
if given.load_own:
    # Megatron's distributed optimizer cannot load into torch's Adam as it is. It needs an existing state, looks for a
    # step among the moments, and gives all parameters one tensor for their steps.
    optimizer.step()
    set_states = DistributedOptimizer._set_main_param_and_optimizer_states
    DistributedOptimizer._set_main_param_and_optimizer_states = lambda self, parameter, tensors: set_states(
        self, parameter, {**tensors, "step": torch.tensor(loaded["optimizer"]["optimizer"]["param_groups"][0]["step"])}
    )
    loaded = dist_checkpointing.load(own_state(is_loading=True), str(own_folder))
    gpt.load_state_dict(loaded["model"])
    optimizer.load_state_dict(loaded["optimizer"])
    for state in optimizer.chained_optimizers[0].optimizer.state.values():
        state["step"] = state["step"].clone()
    scheduler.load_state_dict(loaded["scheduler"])
steps = range(scheduler.num_steps, given.steps)
if not given.plain:
    import holdfast  # changed

    steps = holdfast.protect(model, optimizer, scheduler).steps(until=given.steps)  # changed
for step in steps:
    generator = torch.Generator().manual_seed(100 * step + parallel_state.get_data_parallel_rank())
    batches = iter(torch.randint(VOCABULARY, (2, 2, LENGTH), generator=generator))
    model.zero_grad_buffer()
    optimizer.zero_grad()
    shape = {"num_microbatches": 2, "seq_length": LENGTH, "micro_batch_size": 2}
    get_forward_backward_func()(forward_step_func=forward, data_iterator=batches, model=model, **shape)
    if optimizer.step()[0]:
        scheduler.step(1)
assert scheduler.num_steps > given.steps // 2
if given.overlap:
    model.disable_forward_pre_hook()
if given.save_own:
    if importlib.util.find_spec(WRITER):
        # The queue of version 0.16 would spawn a process, which runs this script again.
        importlib.import_module(WRITER)._results_queue = multiprocessing.get_context("fork").Manager().Queue()
    own_folder.mkdir(exist_ok=True)
    dist.barrier()
    # With torch 2.16, version 0.21 cannot unpickle a tensor. Its comparison of the ranks would send Adam's step.
    dist_checkpointing.save(own_state(), str(own_folder), preprocess_common_before_consistancy_check=lambda _: {})
save_parts(given, model)
dist.destroy_process_group()
