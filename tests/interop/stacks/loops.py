"""The model, data and loop of the stacks that have a training loop of their own. It does not use Holdfast."""

import hashlib
import itertools
import json
import random
import tempfile
from types import SimpleNamespace

import numpy as np
import torch
from common import VOCABULARY, save, texts
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module


def seed_all():
    for seed in (random.seed, np.random.seed, torch.manual_seed):
        seed(0)


def network():
    """A tiny language model with dropout. Its widths are not divisible by four."""
    layers = [nn.Embedding(VOCABULARY, 9), nn.Linear(9, 14), nn.GELU(), nn.Linear(14, 9), nn.Dropout(0.1)]
    return nn.Sequential(*layers, nn.LayerNorm(9), nn.Linear(9, VOCABULARY))


def parallelize(model, data_mesh, tensor_mesh):
    """Apply tensor parallelism to the two middle layers, and FSDP2 to all."""
    parallelize_module(model, tensor_mesh, {"1": ColwiseParallel(), "3": RowwiseParallel()})
    return fully_shard(model, mesh=data_mesh)


def loss_of(model, batch):
    return nn.functional.cross_entropy(model(batch["input_ids"])[:, :-1].mT, batch["labels"][:, 1:])


def plain_batches(loader, until):
    """Number the batches of as many epochs as needed, as run.batches() does."""

    def of_epoch(epoch):
        for one in (loader.sampler, loader.dataset):
            getattr(one, "set_epoch", int)(epoch)
        return loader

    batches = itertools.chain.from_iterable(map(of_epoch, itertools.count()))
    return enumerate(itertools.islice(batches, until))


def streamed(count):
    """A streaming dataset over four local files, which each process writes for itself."""
    import datasets

    folder = tempfile.mkdtemp(dir=".")
    rows = [json.dumps({key: row.tolist() for key, row in sample.items()}) + "\n" for sample in texts(count)]
    files = [f"{folder}/{number}.jsonl" for number in range(4)]
    for number, name in enumerate(files):
        with open(name, "w") as file:
            file.writelines(rows[number::4])
    return datasets.load_dataset("json", data_files=files, split="train", streaming=True, cache_dir=folder)


def save_parts(given, model):
    """Write a digest of this rank's own parameters and buffers."""
    digest = hashlib.sha256()
    for one in (*model.parameters(), *nn.Module.buffers(model)):
        local = one.to_local() if isinstance(one, DTensor) else one
        assert local.isfinite().all()
        digest.update(repr(local.tolist()).encode())
    given.out.mkdir(parents=True, exist_ok=True)
    (given.out / f"rank{torch.distributed.get_rank()}").write_text(digest.hexdigest())
    torch.distributed.barrier()


def save_gathered(given, model):
    """save() for a model with DTensors. All ranks must call it."""
    whole = {name: one.full_tensor() if isinstance(one, DTensor) else one for name, one in model.state_dict().items()}
    save(given, SimpleNamespace(state_dict=lambda: whole))
