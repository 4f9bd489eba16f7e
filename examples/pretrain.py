"""Pretrain a transformers Llama in pipeline stages, on a packed and shuffled mixture of streams. A recipe to copy.

    pip install transformers datasets
    python examples/corpus.py corpus
    holdfast run --experiment base --nproc-per-node 2 examples/pretrain.py --mix code=3 docs=1

Each source is a folder in --corpus with train-*.jsonl and validation.jsonl, whose rows have a "text". The script has no
code for checkpoints or recovery. To change the rate, the data or the length of a run, stop it and launch it with other
arguments: see docs/guides/checkpoints.md#steer-a-long-run.
"""

import argparse
import math
from functools import partial
from itertools import batched, chain, islice
from pathlib import Path
from typing import Any

import torch
from datasets import Features, IterableDataset, List, Value, interleave_datasets, load_dataset
from transformers import AutoTokenizer, ByT5Tokenizer, LlamaConfig, LlamaForCausalLM

import holdfast

SHUFFLED_DOCUMENTS = 1000
PACKED_DOCUMENTS = 64
"""So many documents are joined and cut into rows. Their last, partial row is dropped."""
VALIDATION_ROWS = 16
ROW = Features(input_ids=List(Value("int64")), labels=List(Value("int64")))


def parse_arguments(argv: list[str] | None = None) -> argparse.Namespace:
    """Parse the command line. Exits with code 2 for invalid values."""
    parser = argparse.ArgumentParser(formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    add = parser.add_argument
    add("--corpus", type=Path, default=Path("corpus"), help="folder with a subfolder for each source")
    add("--mix", type=weighted_source, nargs="+", required=True, metavar="SOURCE=WEIGHT", help="shares of the rows")
    add("--tokenizer", help="name or folder of a tokenizer; without one, each byte is a token")
    add("--steps", type=positive, default=200, help="last step")
    add("--lr", type=float, default=3e-3, help="learning rate between the warm-up and the decay")
    add("--warmup", type=positive, default=20, help="first steps, in which the rate rises")
    add("--decay", type=positive, help="last steps, in which the rate falls")
    add("--layers", type=positive, default=4, help="decoder layers")
    add("--heads", type=positive, default=4, help="attention heads")
    add("--head-size", type=positive, default=32, help="width of each")
    add("--context", type=positive, default=128, help="tokens per row")
    add("--microbatches", type=positive, default=4, help="microbatches per step, over all replicas")
    add("--microbatch-size", type=positive, default=4, help="rows per microbatch")
    add("--stages", type=positive, help="pipeline stages; without it, all ranks form one pipeline")
    add("--validate-every", type=positive, default=20, help="steps between validations")
    add("--seed", type=int, default=0, help="seed for the weights and the order of the data")
    arguments = parser.parse_args(argv)
    if not 0 < arguments.lr < math.inf:
        parser.error(f"--lr must be a number above 0, got {arguments.lr}")
    if len(weights := dict(arguments.mix)) < len(arguments.mix) or not any(weights.values()):
        parser.error("--mix must name each source once, and give one a weight above 0")
    for name in weights:
        if not training_files(arguments.corpus / name):
            parser.error(f"--mix: {arguments.corpus / name} has no train-*.jsonl; examples/corpus.py writes a corpus")
    return arguments


def positive(text: str) -> int:
    """Parse an integer above 0."""
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"must be at least 1, got {text}")
    return int(text)


def weighted_source(text: str) -> tuple[str, float]:
    """Parse SOURCE=WEIGHT, or SOURCE for a weight of 1."""
    name, _, weight = text.partition("=")
    if not 0 <= float(weight or 1) < math.inf:
        raise argparse.ArgumentTypeError(f"the weight must be a number of at least 0, got {text}")
    return name, float(weight or 1)


def training_files(source: Path) -> list[str]:
    """The files identify a source: it continues at its position in any mixture that has the same ones."""
    return sorted(map(str, source.glob("train-*.jsonl")))


def pack(documents: dict[str, list[str]], tokenizer: Any, context: int) -> dict[str, list[list[int]]]:
    """Join documents, each with an end token, and cut them into rows."""
    encoded = tokenizer(documents["text"], add_special_tokens=False).input_ids
    tokens = chain.from_iterable([*document, tokenizer.eos_token_id] for document in encoded)
    rows = [list(row) for row in batched(tokens, context, strict=False) if len(row) == context]
    return {"input_ids": rows, "labels": rows}


def rows_of(files: list[str], tokenizer: Any, context: int, seed: int | None = None) -> IterableDataset:
    """The packed rows of these files. With a seed, the files and the documents are shuffled first."""
    stream = load_dataset("json", data_files=files, split="train", streaming=True).select_columns("text")
    if seed is not None:
        stream = stream.shuffle(seed=seed, buffer_size=SHUFFLED_DOCUMENTS)
    options = {"tokenizer": tokenizer, "context": context}
    return stream.map(
        pack, fn_kwargs=options, batched=True, batch_size=PACKED_DOCUMENTS, remove_columns="text", features=ROW
    )


def mixture(arguments: argparse.Namespace, tokenizer: Any) -> IterableDataset:
    """The training data. Each source is packed by itself, so that its weight is its share of the tokens."""
    weights = dict(arguments.mix)
    files = [training_files(arguments.corpus / name) for name in weights]
    sources = [rows_of(own, tokenizer, arguments.context, arguments.seed) for own in files]
    shares = [weight / sum(weights.values()) for weight in weights.values()]
    return interleave_datasets(sources, shares, seed=arguments.seed, stopping_strategy="all_exhausted")


def validation_sets(arguments: argparse.Namespace, tokenizer: Any) -> dict[str, list[dict[str, torch.Tensor]]]:
    """A set for every source in the corpus, so that each curve continues through a change of the mixture."""
    sets = {}
    for path in sorted(arguments.corpus.glob("*/validation.jsonl")):
        rows = rows_of([str(path)], tokenizer, arguments.context).with_format("torch")
        sets[path.parent.name] = list(islice(rows, VALIDATION_ROWS))
    return sets


def make_model(arguments: argparse.Namespace, tokenizer: Any) -> LlamaForCausalLM:
    """A Llama with random weights. To continue one, return LlamaForCausalLM.from_pretrained() instead."""
    torch.manual_seed(arguments.seed)
    width = arguments.heads * arguments.head_size
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=width,
        intermediate_size=3 * width,
        num_hidden_layers=arguments.layers,
        num_attention_heads=arguments.heads,
        max_position_embeddings=arguments.context,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
    )
    return LlamaForCausalLM(config)


def rate_factor(done: int, *, warmup: int, decay: int | None, steps: int) -> float:
    """The share of --lr after `done` steps. Before the decay, it does not depend on the length of the run."""
    return min((done + 1) / warmup, 1.0, max(0, steps - done) / decay if decay else 1.0)


def main(argv: list[str] | None = None) -> None:
    """Train to --steps."""
    arguments = parse_arguments(argv)
    tokenizer = AutoTokenizer.from_pretrained(arguments.tokenizer) if arguments.tokenizer else ByT5Tokenizer()
    schedule = partial(rate_factor, warmup=arguments.warmup, decay=arguments.decay, steps=arguments.steps)
    validation = validation_sets(arguments, tokenizer)
    trainer = holdfast.Trainer(
        model=make_model(arguments, tokenizer),
        tokenizer=tokenizer,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=arguments.lr, betas=(0.9, 0.95)),
        scheduler=lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, schedule),
        data=mixture(arguments, tokenizer),
        validation=validation or None,
        validate_every=arguments.validate_every if validation else 0,
        microbatch_size=arguments.microbatch_size,
        microbatches=arguments.microbatches,
        stages=arguments.stages,
        clip_norm=1.0,
        autocast=torch.bfloat16,
        seed=arguments.seed,
    )
    for step in trainer.steps(until=arguments.steps):
        result = step.run()
        if trainer.rank == 0 and step.every(arguments.validate_every):
            scores = "".join(f"  {name} {loss:.3f}" for name, loss in result.validation_losses.items())
            print(f"step {result.step}  loss {result.loss:.3f}  lr {result.lr:.1e}{scores}", flush=True)


if __name__ == "__main__":
    main()
