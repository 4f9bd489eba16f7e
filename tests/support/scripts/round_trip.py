"""Programs that save and resume with their own framework. They know nothing about Holdfast.

    torchrun round_trip.py PROGRAM BACKEND CASES.json

Each case trains a tiny Llama up to step 4, and writes what it has observed in each step to NAME.json. It saves at step
2, or resumes from the path in "resume". All ranks get the same batch, so the losses do not depend on their number.
"""

import json
import os
import sys
from contextlib import nullcontext
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import peft
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import transformers
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

PROGRAM, BACKEND, CASES = sys.argv[1:]
SAVED = 2
STEPS = 4
WORDS = torch.arange(16).view(2, 8)
SIZES = {"vocab_size": 32, "hidden_size": 8, "intermediate_size": 13, "num_hidden_layers": 1, "num_attention_heads": 2}


def llama(case):
    torch.manual_seed(0)
    config = transformers.LlamaConfig(**SIZES, use_cache=False, tie_word_embeddings=case.tied)
    model = transformers.LlamaForCausalLM(config)
    if case.lora:
        model = peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["q_proj", "v_proj"], lora_alpha=64))
    return model


def compiled(case, model):
    if not case.compiled:
        return model
    # ZeRO-3 cannot train the wrapper, and Lightning's FSDP2 cannot load its own checkpoint into it.
    if (BACKEND, case.stage) == ("deepspeed", 3) or (BACKEND, PROGRAM) == ("fsdp2", "lightning"):
        model.compile(backend="eager")
        return model
    return torch.compile(model, backend="eager")


def optimizer_of(model):
    optimizer = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], lr=0.03)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7)


def zero_config(case):
    config = {"train_micro_batch_size_per_gpu": 2, "zero_allow_untested_optimizer": True, "gradient_clipping": 0.0}
    return {
        **config,
        "zero_optimization": {"stage": case.stage, "reduce_bucket_size": 2000, "allgather_bucket_size": 2000},
    }


def trained_values(model):
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    is_partitioned = hasattr(trained[0], "ds_id")
    with deepspeed.zero.GatheredParameters(trained) if is_partitioned else nullcontext():
        return [(p.full_tensor() if isinstance(p, DTensor) else p).detach().clone() for p in trained]


class Average:
    """A moving average of the trained parameters."""

    def __init__(self, model):
        self.values = {f"{index}.weight": value for index, value in enumerate(trained_values(model))}

    def update(self, model):
        for average, value in zip(self.values.values(), trained_values(model), strict=True):
            average.lerp_(value, 0.3)
        return sum(value.abs().sum().item() for value in self.values.values())

    def state_dict(self):
        return self.values

    def load_state_dict(self, state):
        self.values = {name: state[name] for name in self.values}


class Critic:
    """A second module with its own optimizer."""

    def __init__(self, _):
        self.module = torch.nn.Linear(8, 3)
        self.optimizer = torch.optim.Adam(self.module.parameters(), lr=0.1)

    def update(self, _):
        loss = self.module(WORDS.float()).square().mean()
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        return loss.item()

    def state_dict(self):
        return {"module": self.module.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state):
        self.module.load_state_dict(state["module"])
        self.optimizer.load_state_dict(state["optimizer"])


def extra_of(case, model):
    return {"average": Average, "second": Critic}[case.extra](model) if case.extra else None


def observed(loss, extra, model):
    assert any(isinstance(parameter, DTensor) for parameter in model.parameters()) == (BACKEND == "fsdp2")
    return [loss.item(), extra.update(model) if extra else 0.0]


# ---- a plain loop with DCP ----------------------------------------------------------------------------------

KEYS = (
    lambda model, optim: {"model": model, "optimizer": optim},
    lambda model, optim: {"app": {"model": model, "optim": optim}},
    lambda model, optim: {**model, "optimizer": optim},
    lambda model, optim: {"state": {"net": model, "optimizers": [optim]}},
    lambda model, optim: {"model_state_dict": model, "optimizer_state_dict": optim},
)


def with_dcp(case):
    model = llama(case)
    extra = extra_of(case, model)
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    model = compiled(case, model)
    optimizer, scheduler = optimizer_of(model)
    # torch 2.6 cannot load the flattened state of a tied parameter.
    options = StateDictOptions(flatten_optimizer_state_dict=case.stage == 3 and not case.tied)

    def state():
        weights, moments = get_state_dict(model, optimizer, options=options)
        trained = {name: value for name, value in weights.items() if "lora_" in name or not case.lora}
        found = KEYS[case.number % len(KEYS)](trained, moments) | {"scheduler": scheduler.state_dict()}
        if case.extra == "second":
            found["critic"], found["critic_optimizer"] = get_state_dict(extra.module, extra.optimizer)
        elif extra:
            found["ema"] = extra.state_dict()
        return found | {"dataloader": {"step": len(seen)}}, weights, moments

    seen = {}
    first = 0
    if case.resume:
        found, weights, moments = state()
        dcp.load(found, checkpoint_id=case.resume)
        set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments, options=options)
        scheduler.load_state_dict(found["scheduler"])
        if case.extra == "second":
            extra.optimizer.zero_grad()
            states = {"model_state_dict": found["critic"], "optim_state_dict": found["critic_optimizer"]}
            set_state_dict(extra.module, extra.optimizer, **states)
        first = found["dataloader"]["step"]
    for step in range(first, STEPS):
        loss = model(input_ids=WORDS, labels=WORDS).loss
        loss.backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        seen[step] = observed(loss, extra, model)
        if step + 1 == SAVED:
            dcp.save(state()[0], checkpoint_id=f"{case.name}/checkpoint-{SAVED}")
    return seen


# ---- Accelerate and transformers ----------------------------------------------------------------------------


def fresh_accelerate(case):
    """Accelerate keeps its state in the process, and offers DeepSpeed and FSDP only if it finds an accelerator."""
    from accelerate import DistributedType, FullyShardedDataParallelPlugin, PartialState
    from accelerate.state import AcceleratorState, GradientState
    from accelerate.utils import TorchDynamoPlugin
    from transformers.integrations.deepspeed import unset_hf_deepspeed_config

    AcceleratorState._reset_state(True)
    GradientState._reset_state()
    unset_hf_deepspeed_config()
    PartialState._prepare_backend = lambda *_, **__: ("gloo", DistributedType.MULTI_CPU)
    if BACKEND == "fsdp2":
        state = AcceleratorState(dynamo_plugin=TorchDynamoPlugin(), _from_accelerator=True)
        kind = "SHARDED_STATE_DICT" if case.stage == 3 else "FULL_STATE_DICT"
        plugin = FullyShardedDataParallelPlugin(fsdp_version=2, state_dict_type=kind, reshard_after_forward=True)
        state.distributed_type = PartialState().distributed_type = DistributedType.FSDP
        state.fsdp_plugin = plugin


def with_accelerate(case):
    from accelerate import Accelerator, DeepSpeedPlugin

    fresh_accelerate(case)
    plugin = DeepSpeedPlugin(hf_ds_config=zero_config(case), zero3_init_flag=False) if BACKEND == "deepspeed" else None
    accelerator = Accelerator(deepspeed_plugin=plugin, step_scheduler_with_optimizer=False)
    model = compiled(case, llama(case))
    extra = extra_of(case, model)
    model, optimizer, scheduler = accelerator.prepare(model, *optimizer_of(model))
    if case.extra == "second" and BACKEND == "ddp":
        extra.module, extra.optimizer = accelerator.prepare(extra.module, extra.optimizer)
    elif extra:
        accelerator.register_for_checkpointing(extra)
    partial = BACKEND == "deepspeed" and case.lora
    if case.resume:
        accelerator.load_state(case.resume, **({"load_module_strict": False} if partial else {}))
    seen = {}
    for step in range(SAVED if case.resume else 0, STEPS):
        loss = model(input_ids=WORDS, labels=WORDS).loss
        accelerator.backward(loss)
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        seen[step] = observed(loss, extra, model)
        if step + 1 == SAVED:
            options = {"exclude_frozen_parameters": True} if partial else {}
            accelerator.save_state(f"{case.name}/checkpoint-{SAVED}", safe_serialization=not case.tied, **options)
    return seen


def with_transformers(case):
    seen = {}

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            self.loss = model(input_ids=WORDS, labels=WORDS).loss
            return self.loss.clone()

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            seen[state.global_step - 1] = observed(trainer.loss, extra, model)
            control.should_save = state.global_step == SAVED

        def on_save(self, args, state, control, **_):
            if extra and state.is_world_process_zero:
                torch.save(extra.state_dict(), f"{case.name}/checkpoint-{SAVED}/extra.pt")

    fresh_accelerate(case)
    model = llama(case)
    extra = extra_of(case, model)
    options = {"deepspeed": zero_config(case)} if BACKEND == "deepspeed" else {}
    if case.compiled:
        options |= {"torch_compile": True, "torch_compile_backend": "eager"}
    options |= {"max_steps": STEPS, "per_device_train_batch_size": 2, "learning_rate": 0.03, "max_grad_norm": 0.0}
    options |= {"report_to": [], "disable_tqdm": True, "optim": "adamw_torch", "remove_unused_columns": False}
    os.environ.pop("ACCELERATE_DYNAMO_BACKEND", None)
    settings = transformers.TrainingArguments(case.name, **options, use_cpu=BACKEND == "ddp")
    if BACKEND == "fsdp2":
        fresh_accelerate(case)
    trainer = Trainer(model=model, args=settings, train_dataset=[{"input_ids": WORDS[0]}] * 48, callbacks=[Callback()])
    if extra and case.resume:
        extra.load_state_dict(torch.load(f"{case.resume}/extra.pt"))
    trainer.train(resume_from_checkpoint=case.resume)
    return seen


# ---- Lightning ----------------------------------------------------------------------------------------------


def lightning_strategy(case):
    from lightning.pytorch import accelerators, strategies

    if BACKEND == "fsdp2":
        return strategies.ModelParallelStrategy(data_parallel_size=dist.get_world_size(), tensor_parallel_size=1)
    if BACKEND == "ddp":
        return "ddp"
    strategies.deepspeed.CUDAAccelerator = accelerators.CPUAccelerator
    strategies.deepspeed._validate_device_index_selection = lambda devices: None
    deepspeed.initialize = lambda args, **options: INITIALIZE(**options)  # `args` has the index of the GPU.
    return strategies.DeepSpeedStrategy(config=zero_config(case), process_group_backend="gloo")


def with_lightning(case):
    import lightning

    seen = {}
    model = llama(case)
    average = Average(model) if case.extra == "average" else None

    class Module(lightning.LightningModule):
        def __init__(self, rate=0.03, sizes=(8, 3)):
            super().__init__()
            self.save_hyperparameters()
            self.model = model if BACKEND == "fsdp2" else compiled(case, model)
            self.critic = torch.nn.Linear(*sizes) if case.extra == "second" else None

        def configure_model(self):
            if BACKEND == "fsdp2":
                for module in filter(None, (model, self.critic)):
                    fully_shard(module, mesh=self.device_mesh["data_parallel"])
                self.model = compiled(case, model)

        def training_step(self, _):
            loss = self.model(input_ids=WORDS, labels=WORDS).loss
            return loss + self.critic(WORDS / 16).square().mean() if self.critic else loss

        def on_train_batch_end(self, outputs, *_):
            seen[self.global_step - 1] = observed(outputs["loss"], average, model)

        def configure_optimizers(self):
            optimizer, scheduler = optimizer_of(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

        def on_save_checkpoint(self, checkpoint):
            checkpoint["ema"] = average and average.state_dict()

        def on_load_checkpoint(self, checkpoint):
            if average:
                average.load_state_dict(checkpoint["ema"])

    saving = lightning.pytorch.callbacks.ModelCheckpoint(
        case.name, "checkpoint-{step}", auto_insert_metric_name=False, save_top_k=-1
    )
    options = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False)
    options |= {"max_epochs": STEPS // SAVED, "limit_train_batches": SAVED, "callbacks": [saving]}
    trainer = lightning.Trainer(
        accelerator="cpu", devices=dist.get_world_size(), strategy=lightning_strategy(case), **options
    )
    trainer.fit(Module(), torch.utils.data.DataLoader(range(48), batch_size=2), ckpt_path=case.resume)
    return seen


os.environ.update(HF_HUB_OFFLINE="1", ACCELERATE_TORCH_DEVICE="cpu")  # transformers 4 cannot load onto "cpu:0".
torch.compiler.set_stance("force_eager")  # The wrapper changes the names. Tracing would only take time.
dist.init_process_group("gloo", timeout=timedelta(minutes=5))
if BACKEND == "deepspeed":
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # Use only gloo, which needs no compiler.
    deepspeed.init_distributed("gloo")
    INITIALIZE = deepspeed.initialize
for given in json.loads(Path(CASES).read_text()):
    print(f"case {given}\n", end="", flush=True)
    result = globals()[f"with_{PROGRAM}"](SimpleNamespace(**given))
    if dist.get_rank() == 0:
        Path(f"{given['name']}.json").write_text(json.dumps(result))
    dist.barrier()
dist.destroy_process_group()
