"""Trains with the kernels that only a real GPU has: fused attention, cuDNN, Inductor's and CUDA graphs.

All ranks use the first GPU. Each writes its final weights.
"""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import holdfast

STEPS = 24
WORDS = 512
WIDTH = 256
TOKENS = 1024
BATCH = 4
DEVICE = torch.device("cuda", 0)


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.projection = nn.Linear(WIDTH, 3 * WIDTH)
        self.output = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Dropout(0.1))

    def forward(self, hidden):
        with torch.autocast("cuda", torch.bfloat16, cache_enabled=False):
            parts = self.projection(self.norm(hidden)).unflatten(-1, (3, -1, 64)).permute(2, 0, 3, 1, 4)
            attended = nn.functional.scaled_dot_product_attention(*parts, is_causal=True)
            return hidden + self.output(attended.transpose(1, 2).flatten(2))


LAYERS = [lambda: nn.Embedding(WORDS, WIDTH), Block, Block, lambda: nn.Linear(WIDTH, WORDS)]


def decoder():
    return nn.Sequential(*(make() for make in LAYERS))


def loss_of(logits, target):
    return nn.functional.cross_entropy(logits.flatten(0, -2), target.flatten())


def texts():
    generator = torch.Generator().manual_seed(int(os.environ.get("RANK", "0")) if dist.is_initialized() else 0)
    words = torch.randint(8, (STEPS * BATCH, TOKENS + 1), generator=generator).cumsum(1) % WORDS
    return TensorDataset(words[:, :-1], words[:, 1:])


def batches(arguments, data, *state, **named):
    """Returns the steps with their batches, and the function that waits for a snapshot."""
    loader = DataLoader(data, BATCH, shuffle=True, pin_memory=True)
    if arguments.plain:
        return enumerate(loader), lambda: None
    run = holdfast.protect(*state, **named)
    return run.batches(loader, until=STEPS), run.wait_for_copy


def wrapped(kind, model):
    if kind == "compiled":
        return torch.compile(model)
    if kind in ("ddp", "fsdp", "gloo"):
        dist.init_process_group("gloo" if kind == "gloo" else "nccl")
    if kind in ("ddp", "gloo"):
        return nn.parallel.DistributedDataParallel(model, device_ids=[DEVICE.index])
    if kind == "fsdp":
        from torch.distributed.fsdp import fully_shard

        for part in (model[1], model[2], model):
            fully_shard(part)
    return model


def loop(arguments):
    net = decoder().to(DEVICE)
    model = wrapped(arguments.kind, net)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, total_iters=STEPS)
    for _, batch in batches(arguments, texts(), model, optimizer, scheduler)[0]:
        inputs, target = (part.to(DEVICE, non_blocking=True) for part in batch)
        loss_of(model(inputs), target).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
    return net.state_dict()


def convolutions(arguments):
    torch.backends.cudnn.benchmark = not arguments.deterministic
    blocks = [nn.Sequential(nn.Conv2d(width, 64, 3), nn.BatchNorm2d(64), nn.ReLU()) for width in (3, 64, 64)]
    model = nn.Sequential(*blocks, nn.Flatten(), nn.Linear(64 * 58 * 58, 10))
    model.to(DEVICE, memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4, momentum=0.9)
    scaler = torch.amp.GradScaler(growth_interval=4)
    data = TensorDataset(torch.randn(STEPS * BATCH, 3, 64, 64), torch.randint(10, (STEPS * BATCH,)))
    for _, batch in batches(arguments, data, model, optimizer, scaler)[0]:
        inputs, target = (part.to(DEVICE, non_blocking=True) for part in batch)
        with torch.autocast("cuda", torch.float16):
            loss = loss_of(model(inputs), target)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return model.state_dict()


def graph(arguments):
    """The whole step is one CUDA graph. Its warm-up precedes protect(), so that a restore overwrites it."""
    model = decoder().to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), capturable=True)
    static = torch.zeros(2, BATCH, TOKENS, dtype=torch.long, device=DEVICE)

    def train():
        optimizer.zero_grad()
        loss_of(model(static[0]), static[1]).backward()
        optimizer.step()

    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        train()
    torch.cuda.synchronize()
    steps, wait_for_copy = batches(arguments, texts(), model, optimizer)
    captured = torch.cuda.CUDAGraph()
    wait_for_copy()
    with torch.cuda.graph(captured, capture_error_mode="thread_local"):
        train()
    for _, batch in steps:
        static.copy_(torch.stack(batch))
        wait_for_copy()
        captured.replay()
    return model.state_dict()


def pipeline(arguments):
    trainer = holdfast.Trainer(
        layers=LAYERS,
        loss=loss_of,
        optimizer=torch.optim.AdamW,
        data=texts(),
        microbatch_size=BATCH // 2,
        microbatches=2,
        clip_norm=1.0,
    )
    for step in trainer.steps(until=STEPS):
        step.run()
    return trainer.final_state()


def with_transformers(arguments):
    import transformers

    sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 2, "num_attention_heads": 4}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=WORDS, attention_dropout=0.1, **sizes))
    options = transformers.TrainingArguments(
        "output", max_steps=STEPS, learning_rate=1e-3, bf16=True, save_strategy="no", disable_tqdm=True, report_to=[]
    )
    data = [{"input_ids": words, "labels": words} for words, _ in texts()]
    transformers.Trainer(model, options, train_dataset=data).train()
    return model.state_dict()


def with_lightning(arguments):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = decoder()

        def training_step(self, batch, index):
            return loss_of(self.model(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    module = Module()
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(max_steps=STEPS, accelerator="cuda", devices=1, precision="bf16-mixed", **quiet)
    trainer.fit(module, DataLoader(texts(), 2 * BATCH, shuffle=True))
    return module.state_dict()


KINDS = {
    **dict.fromkeys(("loop", "ddp", "fsdp", "gloo", "compiled"), loop),
    "convolutions": convolutions,
    "graph": graph,
    "trainer": pipeline,
    "transformers": with_transformers,
    "lightning": with_lightning,
}


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=KINDS)
    parser.add_argument("--deterministic", action="store_true")
    parser.add_argument("--plain", action="store_true", help="without protect()")
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    if arguments.deterministic:
        os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
        torch.use_deterministic_algorithms(True)
    torch.manual_seed(0)
    state = KINDS[arguments.kind](arguments)
    state = {name: getattr(tensor, "_local_tensor", tensor).cpu().contiguous() for name, tensor in state.items()}
    arguments.out.mkdir(parents=True, exist_ok=True)
    save_file(state, arguments.out / f"rank-{os.environ.get('RANK', '0')}.safetensors")
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
