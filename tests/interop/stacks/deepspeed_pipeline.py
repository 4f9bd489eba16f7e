"""DeepSpeed's PipelineEngine with tied layers and the engine's own loader, whose workers draw random numbers."""

import deepspeed
import torch
import torch.distributed as dist
from common import VOCABULARY, arguments
from deepspeed.pipe import LayerSpec, PipelineModule, TiedLayerSpec
from deepspeed.utils import safe_get_full_fp32_param, safe_get_full_optimizer_state
from loops import save_parts, seed_all
from torch import nn

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.
deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # Use only gloo, which needs no compiler.
given = arguments("--replicas", "--zero", "--bf16", "--random", "--seeded", "--own-iterator")


class Block(nn.Linear):
    def forward(self, x):
        return x + nn.functional.dropout(super().forward(x).tanh(), 0.1 * given.random)


class Pairs(torch.utils.data.Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, index):
        first = index + given.random * torch.randint(9, ())
        return first % VOCABULARY, (first + 1) % VOCABULARY


def dump(name):
    """Write the state of this stage as DeepSpeed gathers it."""
    state = {}
    for key, parameter in module.named_parameters():
        state[key, "weight"] = safe_get_full_fp32_param(parameter) if given.zero else parameter.detach()
        for moment in ("exp_avg", "exp_avg_sq"):
            if given.zero:
                state[key, moment] = safe_get_full_optimizer_state(parameter, moment)
            else:
                state[key, moment] = engine.optimizer.state[parameter][moment]
    torch.save(state, f"{name}-{dist.get_rank()}.pt")


deepspeed.init_distributed("gloo")
seed_all()
layers = [
    TiedLayerSpec("embed", nn.Embedding, VOCABULARY, 6),
    *(LayerSpec(Block, 6, 6) for _ in range(6)),
    TiedLayerSpec("embed", nn.Embedding, VOCABULARY, 6, forward_fn=lambda embed, x: x @ embed.weight.T),
]
stages = dist.get_world_size() // (1 + given.replicas)
module = PipelineModule(
    layers, stages, loss_fn=nn.functional.cross_entropy, partition_method="uniform", seed_layers=given.seeded
)
config = {
    "train_batch_size": 8,
    "train_micro_batch_size_per_gpu": 2,
    "optimizer": {"type": "AdamW", "params": {"lr": 1e-2, "torch_adam": True}},
    "scheduler": {"type": "WarmupLR", "params": {"warmup_max_lr": 1e-2, "warmup_num_steps": 20}},
    "zero_optimization": {"stage": int(given.zero)},
    "gradient_clipping": 1.0 * given.random,  # The norm that DeepSpeed clips depends on the stages.
    "bf16": {"enabled": given.bf16},
}
data = None if given.own_iterator else Pairs()
engine, *_ = deepspeed.initialize(model=module, model_parameters=module.parameters(), training_data=data, config=config)
batches = iter(deepspeed.utils.RepeatingLoader(torch.utils.data.DataLoader(Pairs(), 2))) if given.own_iterator else None

steps = range(given.steps)
if not given.plain:
    import holdfast  # changed

    steps = holdfast.protect(engine).steps(until=given.steps)  # changed
    if engine.global_steps:
        dump("restored")
for _step in steps:
    engine.train_batch(batches)
dump("final")
if given.plain:
    engine.save_checkpoint("own", "last")
save_parts(given, module)
