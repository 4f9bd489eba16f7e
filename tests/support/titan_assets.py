"""A tokenizer and a few texts for torchtitan's recipes."""

import json
import random

from tokenizers import Tokenizer, models, pre_tokenizers

WORDS = 200


def write_assets(folder):
    folder.mkdir()
    tokenizer = Tokenizer(models.WordLevel({str(word): word for word in range(WORDS)}, "0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"bos_token": "1", "eos_token": "2"}))
    draw = random.Random(0).randrange
    for shard in range(4):
        texts = (" ".join(str(draw(3, WORDS)) for _ in range(draw(3, 30))) for _ in range(20))
        (folder / f"{shard}.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
    return folder
