"""Tiny random models and data that several rows use. They are written to the working directory."""

import json
import random
from collections.abc import Iterator
from pathlib import Path

SUMS = [(f"What is {number**3} plus 3?", f"It is {number**3 + 3}.") for number in range(40)]
SCHEDULE = {"max_steps": 60, "save_steps": 8, "save_total_limit": 3, "learning_rate": 0.001, "output_dir": "out"}
TRAINING = SCHEDULE | {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 1, "lora_dropout": 0.1}
TRAINING |= {"use_cpu": True, "bf16": False, "report_to": "none"}
"""For transformers' `TrainingArguments`, with LoRA."""
TRAINER_WEIGHTS = ("**/*.safetensors", "**/optimizer.pt")
IMAGE_SIZE = 64


def write(file: str, *values: object) -> None:
    """Write one line of JSON for each value. A single one is also YAML."""
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    Path(file).write_text("".join(json.dumps(value) + "\n" for value in values))


def sums(question: str, answer: str) -> None:
    """Write data/train.jsonl with these column names."""
    write("data/train.jsonl", *({question: asked, answer: result} for asked, result in SUMS))


def tokenizer() -> int:
    """Write a byte-level tokenizer to `model`, and return the size of its vocabulary."""
    from tokenizers import ByteLevelBPETokenizer
    from transformers import PreTrainedTokenizerFast

    special = {"pad_token": "<pad>", "bos_token": "<s>", "eos_token": "</s>"}
    trained = ByteLevelBPETokenizer()
    trained.train_from_iterator(map(" ".join, SUMS), vocab_size=288, special_tokens=list(special.values()))
    trained.save("tokenizer.json")
    PreTrainedTokenizerFast(tokenizer_file="tokenizer.json", **special).save_pretrained("model")
    return trained.get_vocab_size()


def language_model(architecture: str = "LlamaForCausalLM") -> None:
    """Write a model and its tokenizer to `model`."""
    import transformers

    kind = getattr(transformers, architecture)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    kind(kind.config_class(vocab_size=tokenizer(), pad_token_id=0, **sizes)).save_pretrained("model")


def squares(folder: str, count: int) -> Iterator[tuple[str, int, int, int]]:
    """Write images of a square on noise. Yield each file's name, and the square's left edge, top edge and side."""
    from PIL import Image

    Path(folder).mkdir(parents=True)
    generator = random.Random(folder)
    for number in range(count):
        left, top, side = (generator.randrange(12, IMAGE_SIZE // 2) for _ in range(3))
        image = Image.frombytes("RGB", (IMAGE_SIZE, IMAGE_SIZE), generator.randbytes(3 * IMAGE_SIZE**2))
        image.paste("red", (left, top, left + side, top + side))
        image.save(f"{folder}/{number}.png")
        yield f"{number}.png", left, top, side
