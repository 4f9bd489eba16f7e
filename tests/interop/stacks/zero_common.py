"""What the scripts that use DeepSpeed share. It does not use Holdfast."""

import common
import deepspeed
from accelerate import DistributedType, PartialState
from deepspeed.accelerator import get_accelerator

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # Use only gloo, which needs no compiler.
get_accelerator().is_fp16_supported = lambda: True  # torch computes in float16 on any CPU, if slowly.
# Accelerate connects DeepSpeed's ranks only if it finds an accelerator.
PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)


def arguments(*flags):
    """The common options, with `stage` from --zero1, --zero2 or --zero3."""
    given = common.arguments("--zero1", "--zero2", "--zero3", "--fp16", "--fp32", *flags)
    given.stage = given.zero1 + 2 * given.zero2 + 3 * given.zero3
    return given


def config(given):
    """A configuration whose buckets are smaller than the model. In float16 the loss scale keeps overflowing."""
    sizes = {"reduce_bucket_size": 2000, "stage3_prefetch_bucket_size": 2000, "stage3_param_persistence_threshold": 20}
    return {
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": 2,
        "gradient_clipping": 1.0,
        "zero_optimization": {"stage": given.stage, **sizes},
        "bf16": {"enabled": not (given.fp16 or given.fp32)},
        "fp16": {"enabled": given.fp16, "initial_scale_power": 17, "loss_scale_window": 2, "hysteresis": 1},
    }


def save(given, engine, *results):
    """Like common.save(), with the complete weights and the engine's counters. All ranks must call this."""
    counters = [engine.global_steps, engine.skipped_steps, engine.get_lr(), float(engine.get_global_grad_norm())]
    with deepspeed.zero.GatheredParameters(list(engine.parameters())):
        common.save(given, engine.module, *counters, *results)
