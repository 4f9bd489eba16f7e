"""Trains a tiny model for 6 steps, and has transformers save it to own/checkpoint-N after every second step.

Usage: exported.py KIND. Under `holdfast run`, it waits for each of those steps' checkpoints in `run`.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from common import VOCABULARY, texts, tokenizer

KIND = sys.argv[1]
STEPS = 6
SIZES = {"vocab_size": VOCABULARY + 2, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 2, "num_key_value_heads": 1, "tie_word_embeddings": True}


def network():
    torch.manual_seed(0)
    if KIND == "experts":
        experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8}
        model = transformers.Qwen3MoeForCausalLM(transformers.Qwen3MoeConfig(**SIZES, **experts)).bfloat16()
    elif KIND == "lora":
        import peft

        base = transformers.AutoModelForCausalLM.from_pretrained("base")
        return peft.get_peft_model(base, peft.LoraConfig(r=2, target_modules=["q_proj"], task_type="CAUSAL_LM"))
    else:
        model = transformers.LlamaForCausalLM(transformers.LlamaConfig(**SIZES))
    model.generation_config.update(do_sample=True, temperature=0.7)
    return model


def await_checkpoint(finished):
    """Without this wait, the saver could skip a step of so small a model."""
    step = finished - 1
    while "HOLDFAST_JOB" in os.environ and step in (2, 4) and not Path(f"run/step-{step:08d}/COMMIT").exists():
        time.sleep(0.02)


def framework(words):
    class Wait(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            await_checkpoint(state.global_step)

    options = {"per_device_train_batch_size": 2, "learning_rate": 0.01, "save_steps": 2, "max_steps": STEPS}
    options |= {"save_only_model": True, "disable_tqdm": True, "report_to": [], "use_cpu": KIND != "zero3"}
    if KIND == "zero3":
        import zero_common  # noqa: F401

        zero = {"stage": 3, "stage3_gather_16bit_weights_on_model_save": True, "stage3_param_persistence_threshold": 20}
        options["deepspeed"] = {"train_micro_batch_size_per_gpu": 2, "zero_optimization": zero}
        options["optim"] = "adamw_torch"
    arguments = transformers.TrainingArguments("own", **options)
    transformers.Trainer(network(), arguments, None, texts(40), processing_class=words, callbacks=[Wait()]).train()


def save(step, weights, words):
    if step % 2 == 0 and os.environ["RANK"] == "0":
        model = network()
        model.load_state_dict(weights)
        model.save_pretrained(f"own/checkpoint-{step}")
        words.save_pretrained(f"own/checkpoint-{step}")


def fsdp2(words):
    from torch.distributed.fsdp import fully_shard

    import holdfast

    dist.init_process_group("gloo")
    model = network()
    for module in (*model.model.layers, model):
        fully_shard(module, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for step in holdfast.protect(model, optimizer, words).steps(until=STEPS):
        batch = texts(40)[2 * step + dist.get_rank()]["input_ids"][None]
        model(input_ids=batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        save(step + 1, {name: value.full_tensor() for name, value in model.state_dict().items()}, words)
        await_checkpoint(step + 1)


def pipeline(words):
    import holdfast

    batches = {"data": texts(40), "microbatch_size": 2, "microbatches": 2}
    trainer = holdfast.Trainer(model=network(), optimizer=torch.optim.AdamW, tokenizer=words, **batches)
    for step in trainer.steps(until=STEPS):
        step.run()
        save(step.number, trainer.state_dict(), words)
        await_checkpoint(step.number)


words = tokenizer()
words.chat_template = "{% for message in messages %}{{ message.content }} <end> {% endfor %}"
if KIND == "processor":
    words.chat_template = {"default": words.chat_template, "tool_use": "w3"}
    images = transformers.CLIPImageProcessor(size={"shortest_edge": 8})
    words = transformers.LlavaProcessor(images, words, chat_template=words.chat_template)
{"fsdp2": fsdp2, "pipeline": pipeline}.get(KIND, framework)(None if os.environ.get("NO_TOKENIZER") else words)
