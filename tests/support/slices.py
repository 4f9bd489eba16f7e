"""Runs one microbatch on every member of a tensor-parallel group, as threads that take turns."""

import threading
from concurrent.futures import ThreadPoolExecutor

import torch
from torch.utils.data import default_collate

from holdfast.runtime.base.device import rng
from holdfast.runtime.trainer.model.stage import StageSpan
from holdfast.runtime.trainer.parallel.tensor_group import TensorGroup

from . import zoo
from .staging import CPU, plain, split

SAMPLE, BATCH = default_collate(zoo.texts()[1:3]), default_collate(zoo.texts()[3:6])


class Member(TensorGroup):
    """The threads share the global generators, so only the one that holds `turn` computes."""

    def __init__(self, rank, slices, turn, barrier, posted):
        super().__init__(rank, barrier.parties, slices)
        self.turn, self.barrier, self.posted, self.collectives = turn, barrier, posted, 0

    def total(self, parts):
        self.collectives += 1
        self.posted[self.collectives, self.rank] = [part.clone() for part in parts]
        with rng.preserved(parts[0].device):
            self.turn.release()
            try:
                self.barrier.wait(120)
            finally:
                self.turn.acquire()
        every = [part for rank in range(self.degree) for part in self.posted[self.collectives, rank]]
        return TensorGroup(slices=self.slices).total(every)


def hosted(model, group, device=CPU, **options):
    """A SplitModel of a copy of `model` with this member's part of every weight."""
    part, _ = split(model, SAMPLE, group, device, **options)
    part.host(range(part.trace.layers), filled=False)
    part.bind(dict(enumerate(part.layers)))
    for name, value in model.named_parameters():
        slicing = part.sliced.slicings.get(name)
        part.parts.parameters[name].data.copy_(slicing.take(value.data) if slicing else value.data)
    return part


def one_pass(part, device=CPU, *, autocast=None, checkpoint_activations=False, validation=None, **_):
    """Return the mean loss, and leave its gradients in the parameters. With `validation`, only evaluate."""
    layers, train = part.trace.layers, validation is None
    span = StageSpan(
        range(layers), 0, layers - 1, lambda *at: rng.seed(device, rng.key(7, *at)), checkpoint_activations
    )
    part.set_mode(train=train)
    with part.sliced.active(), torch.set_grad_enabled(train), torch.autograd.set_multithreading_enabled(False):
        with torch.autocast(device.type, autocast, enabled=autocast is not None):
            loss = part.forward(span, (BATCH, None), (), train=train)[1].loss
        loss = loss[0] / loss[1] if isinstance(loss, tuple) else loss
        if train:
            loss.backward()
    return loss.detach().float().cpu()


def run_group(model, degree, slices=2, device=CPU, **options):
    """Return the loss, the complete gradients, and the numbers of layers and collectives. All members must agree."""
    turn, barrier, posted = threading.Lock(), threading.Barrier(degree), {}
    members = [Member(rank, slices, turn, barrier, posted) for rank in range(degree)]
    parts = [hosted(model, member, device, **options) for member in members]

    def run(part):
        with turn:
            try:
                return one_pass(part, device, **options)
            except BaseException:
                barrier.abort()
                raise

    with ThreadPoolExecutor(degree) as pool:
        losses = list(pool.map(run, parts))
    gradients = {}
    for name in parts[0].parts.parameters:
        local = [part.parts.parameters[name].grad for part in parts]
        if any(one is not None for one in local):
            local, slicing = [one.cpu() for one in local], parts[0].sliced.slicings.get(name)
            gradients[name] = torch.cat(local, slicing.dim) if slicing else agreed(local)
    counts = {"layers": parts[0].trace.layers, "collectives": agreed([member.collectives for member in members])}
    return {"loss": agreed(losses), "gradients": gradients, **counts}


def agreed(values):
    assert_same_bits(values, values[:1] * len(values))
    return values[0]


def assert_same_bits(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def assert_close_to_unsliced(found, model):
    defaults = {"use_cache": False} if hasattr(model, "config") else {}
    expected = plain(model, BATCH, 1, found["layers"], **defaults)
    torch.testing.assert_close((found["loss"], found["gradients"]), expected, rtol=1e-5, atol=1e-5)


def decoder(kind, dropout=0.0, **changes):
    """A model of transformers with two blocks that four slices divide, or a Llama with adapters for "lora"."""
    import transformers as hf

    if kind == "lora":
        import peft

        adapter = peft.LoraConfig(r=2, lora_dropout=dropout, target_modules="all-linear", init_lora_weights=False)
        return peft.get_peft_model(decoder("llama", dropout, **changes), adapter)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "vocab_size": zoo.VOCABULARY}
    sizes |= {"num_attention_heads": 8, "num_key_value_heads": 4, "head_dim": 8, "attention_dropout": dropout}
    if kind == "qwen3_moe":
        sizes |= {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 16, "output_router_logits": True}
    torch.manual_seed(3)
    config = hf.AutoConfig.for_model(kind, **sizes | changes, initializer_range=0.1, pad_token_id=0)
    return hf.AutoModelForCausalLM.from_config(config)
