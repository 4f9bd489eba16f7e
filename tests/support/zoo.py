"""Tiny versions of real architectures, with data, for the tests of Trainer(model=...)."""

from types import SimpleNamespace

import torch
from torch import nn
from torch.utils.data import default_collate

VOCABULARY = 61


def texts(count=32):
    """Samples of 10 tokens. Every third one is padded, so microbatches count different numbers of targets."""
    generator = torch.Generator().manual_seed(5)
    samples = []
    for index in range(count):
        tokens = torch.randint(3, VOCABULARY, (10,), generator=generator)
        mask = (torch.arange(10) < (10 if index % 3 else 4 + index % 5)).long()
        samples.append({"input_ids": tokens, "attention_mask": mask, "labels": tokens.masked_fill(mask == 0, -100)})
    return samples


def images(count=32):
    generator = torch.Generator().manual_seed(5)
    return [
        {"pixel_values": torch.randn(3, 16, 16, generator=generator), "labels": index % 2} for index in range(count)
    ]


def conversations(count=32):
    """Samples for Qwen3-VL with up to two images each. The first two have none, nor has the third batch of eight."""
    generator = torch.Generator().manual_seed(5)
    samples = []
    for index, text in enumerate(texts(count)):
        pictures = 0 if index < 2 or 16 <= index < 24 else (0, 1, 0, 0, 2)[index % 5]
        tokens = text["input_ids"].clone()
        tokens[1 : 2 * pictures : 2] = VOCABULARY
        marks = tokens == VOCABULARY
        sample = {**text, "input_ids": tokens, "labels": text["labels"].masked_fill(marks, -100)}
        sample["mm_token_type_ids"] = marks.long()
        if pictures:
            sample["pixel_values"] = torch.randn(4 * pictures, 96, generator=generator)
            sample["image_grid_thw"] = torch.tensor([[1, 2, 2]] * pictures)
        samples.append(sample)
    return samples


def collate(samples):
    """Like a processor, stack the texts and concatenate the images, if there are any."""
    names = [name for name in ("pixel_values", "image_grid_thw") if any(name in sample for sample in samples)]
    batch = default_collate([{name: sample[name] for name in sample if name not in names} for sample in samples])
    return batch | {name: torch.cat([sample[name] for sample in samples if name in sample]) for name in names}


class Cell(nn.Module):
    def __init__(self, dropout):
        super().__init__()
        self.mix, self.norm, self.drop = nn.Linear(16, 16), nn.BatchNorm1d(16), nn.Dropout(dropout)

    def forward(self, hidden, start):
        mixed = self.norm(self.mix(hidden + start).transpose(1, 2)).transpose(1, 2)
        self.penalty = mixed.abs().mean()
        return self.drop(mixed.tanh())


class Handwritten(nn.Module):
    """A model with top-level parameters, skip connections, a loss in an attribute, buffers and a functional tie."""

    def __init__(self, dropout=0.1):
        super().__init__()
        self.table, self.gates = nn.Embedding(VOCABULARY, 16), nn.Parameter(torch.rand(4))
        self.cells = nn.ModuleList(Cell(dropout) for _ in range(4))
        self.register_buffer("positions", torch.randn(10, 16))
        self.dropout = dropout

    def forward(self, input_ids, attention_mask, labels):
        hidden = start = nn.functional.dropout(self.table(input_ids) + self.positions, self.dropout, self.training)
        skips = []
        for index, cell in enumerate(self.cells):
            skips.append(hidden)
            hidden = hidden + self.gates[index] * cell(hidden, start) * attention_mask.unsqueeze(-1)
        logits = nn.functional.linear(hidden + skips[1], self.table.weight)
        loss = nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())
        return SimpleNamespace(loss=loss + 0.1 * sum(cell.penalty for cell in self.cells), logits=logits)


def build(name, dropout=0.1):
    """Build the named model with weights from a fixed seed."""
    torch.manual_seed(11)
    if name == "handwritten":
        return Handwritten(dropout)
    import transformers as hf

    size = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 4, "num_attention_heads": 2}
    tokens = {"vocab_size": VOCABULARY, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
    decoder = {**size, **tokens, "num_key_value_heads": 1, "head_dim": 8, "attention_dropout": dropout}
    encoder = {**size, "hidden_dropout_prob": dropout, "attention_probs_dropout_prob": dropout}
    if name == "lora":
        import peft

        adapter = peft.LoraConfig(r=2, lora_dropout=dropout, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
        return peft.get_peft_model(build("llama", dropout), adapter)
    if name == "qwen3_vl":
        rope = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [2, 1, 1]}
        text = decoder | {"vocab_size": VOCABULARY + 1, "num_hidden_layers": 2, "rope_parameters": rope}
        tower = {"depth": 3, "hidden_size": 32, "intermediate_size": 96, "num_heads": 2, "patch_size": 4}
        tower |= {"out_hidden_size": 16, "num_position_embeddings": 4, "deepstack_visual_indexes": [0]}
        config = hf.Qwen3VLConfig(text_config=text, vision_config=tower, image_token_id=VOCABULARY)
        return hf.Qwen3VLForConditionalGeneration(config)
    windows = ["sliding_attention", "full_attention"] * 2
    drops = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    return {
        "llama": lambda: hf.LlamaForCausalLM(hf.LlamaConfig(**decoder, tie_word_embeddings=True)),
        "distilgpt2": lambda: hf.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2"),  # a download
        "qwen3": lambda: hf.Qwen3ForCausalLM(hf.Qwen3Config(**decoder)),
        "gemma3": lambda: hf.Gemma3ForCausalLM(hf.Gemma3TextConfig(**decoder, sliding_window=3, layer_types=windows)),
        "gpt2": lambda: hf.GPT2LMHeadModel(hf.GPT2Config(**tokens, **drops, n_embd=16, n_layer=4, n_head=2)),
        "mixtral": lambda: hf.MixtralForCausalLM(
            hf.MixtralConfig(
                **decoder | {"num_hidden_layers": 9},
                num_local_experts=3,
                output_router_logits=True,
                router_aux_loss_coef=0.2,
            )
        ),
        "t5": lambda: hf.T5ForConditionalGeneration(
            hf.T5Config(
                **tokens,
                d_model=16,
                d_kv=8,
                d_ff=24,
                num_layers=2,
                num_heads=2,
                dropout_rate=dropout,
                decoder_start_token_id=0,
            )
        ),
        "bert": lambda: hf.BertForMaskedLM(hf.BertConfig(**encoder, vocab_size=VOCABULARY)),
        "vit": lambda: hf.ViTForImageClassification(hf.ViTConfig(**encoder, image_size=16, patch_size=8)),
    }[name]()


def data(name):
    return {"vit": images, "qwen3_vl": conversations}.get(name, texts)()


NAMES = ("llama", "qwen3", "gemma3", "gpt2", "mixtral", "t5", "bert", "vit", "lora", "handwritten")
