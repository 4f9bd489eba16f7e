"""What the scripts of the stacks share. It does not use Holdfast."""

import argparse
import hashlib
import json
import os
import random
import signal
import time
from pathlib import Path

import numpy as np
import torch

VOCABULARY = 64


def arguments(*flags):
    """The options that every stack has, and its own flags."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--plain", action="store_true", help="do not call Holdfast")
    for flag in flags:
        parser.add_argument(flag, action="store_true")
    return parser.parse_args()


def texts(count):
    """Token ids that count up."""
    firsts = torch.randint(0, VOCABULARY, (count, 1), generator=torch.Generator().manual_seed(7))
    return [{"input_ids": row, "labels": row} for row in (firsts + torch.arange(8)) % VOCABULARY]


def sentences(count, seed=7):
    """Sentences of six words from the vocabulary of tokenizer()."""
    chance = random.Random(seed)
    return [" ".join(f"w{chance.randrange(2, VOCABULARY)}" for _ in range(6)) for _ in range(count)]


def tokenizer():
    """A tokenizer with one token for each word."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({f"w{index}": index for index in range(VOCABULARY)}, unk_token="w0"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=words, pad_token="<pad>", eos_token="<end>", model_max_length=16)


def gpt2():
    """A tiny GPT-2 with dropout and tied embeddings."""
    from transformers import GPT2Config, GPT2LMHeadModel

    sizes = {"vocab_size": VOCABULARY + 2, "n_positions": 16, "n_embd": 16, "n_layer": 2, "n_head": 2}
    return GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=None, eos_token_id=None))


def training_arguments(given):
    """Arguments for transformers' Trainer and its subclasses. With 40 samples on two ranks, an epoch has 5 steps."""
    quiet = {"report_to": "none", "save_strategy": "no", "disable_tqdm": True, "logging_steps": 4}
    batches = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "max_steps": given.steps}
    return {"output_dir": "trainer_output", "use_cpu": True, "learning_rate": 1e-2, **batches, **quiet}


def save(given, model, *results):
    """On rank 0, write a digest of the model, the script's other results and the next random numbers."""
    if os.environ.get("RANK", "0") != "0":
        return
    digest = hashlib.sha256()
    for tensor in model.state_dict().values():
        digest.update(tensor.detach().contiguous().view(-1).view(torch.uint8).numpy().tobytes())
    drawn = [torch.rand(1).item(), random.random(), np.random.random()]
    given.out.mkdir(parents=True, exist_ok=True)
    (given.out / "final.json").write_text(json.dumps({"weights": digest.hexdigest(), "rng": drawn, "results": results}))


def wait_for_standbys():
    """Under --warm-standbys, wait until the job has had standbys that were ready."""
    events = Path("events.jsonl")
    has_standbys = '"warm_standbys": true' in os.environ.get("HOLDFAST_OPTIONS", "")
    while has_standbys and '"warm_standbys"' not in events.read_text():
        time.sleep(0.05)


def die_once(given, moment):
    """Unless the run is the original, kill the last rank when the job first reaches `moment`."""
    marker = Path(f"killed at {moment}")
    if not given.plain and int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1 and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
