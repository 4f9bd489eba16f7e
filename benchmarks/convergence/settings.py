"""The corpus, model and optimizer, shared by the simulator and the real job.

    rank      0        1      2      3      4      5
    layers  [E, B1]  [B2]   [B3]   [B4]   [B5]  [B6, H]

Each stage is one rank. CheckFree rebuilds a stage's *block*, but not the embedding or the head.
The corpus is the user's text, or else the top-level *.py files of the standard library, which depend on the Python
version. It is clamped to bytes 0..127, and the last 200 kB are held out. Its SHA-256 is recorded with every result.
"""

import hashlib
import sysconfig
from dataclasses import dataclass
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import torch

from holdfast.examples.model import DecoderConfig, build_layers, loss
from holdfast.examples.text import load_tokens

STAGES: Final = 6
LAYERS: Final = STAGES + 2
SPLIT: Final = (2, 1, 1, 1, 1, 2)
VALIDATION_BYTES: Final = 200_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Model and training sizes. The defaults are those of the campaign."""

    dim: int = 48
    heads: int = 4
    context: int = 32
    ffn_mult: float = 4.0
    microbatches: int = 2
    microbatch_size: int = 8
    lr: float = 2e-3
    clip_norm: float = 1.0
    iterations: int = 700
    final_windows: int | None = 2048
    """Validation windows for the final loss, or None for all. This does not affect training."""
    pretrained: str = ""
    """A causal language model with six blocks that is fine-tuned instead, by its name or folder for transformers."""
    text: str = ""
    """The file of the corpus, or empty for the standard library."""
    limit: int | None = None
    """If set, a run ends when it reaches the uninterrupted run's last loss, or else after this many iterations."""

    @property
    def model(self) -> DecoderConfig:
        """The decoder, with one block per stage."""
        return DecoderConfig(
            dim=self.dim,
            layers=STAGES,
            heads=self.heads,
            context=self.context,
            vocab=128,
            ffn_mult=self.ffn_mult,
        )


TINY: Final = Settings(dim=8, heads=2, context=8, ffn_mult=2.0, microbatch_size=2, iterations=40, final_windows=64)
"""For tests."""
TO_TARGET: Final = Settings(dim=64, lr=1e-3, iterations=500, limit=1500, final_windows=128)
"""The sizes for the time to a target loss: the largest model whose campaign takes less than an hour on one core."""
FINE_TUNING: Final = Settings(microbatch_size=1, lr=5e-5, iterations=300, final_windows=64)
"""The sizes for a pretrained model."""
FINE_TUNING_BYTES: Final = 400_000
"""How much of the training text such a model's tokenizer reads."""


class Windows:
    """Non-overlapping windows of text. An item is a pair of int64 tensors: `context` bytes and their successors."""

    def __init__(self, tokens: torch.Tensor, context: int) -> None:
        self.tokens, self.context = tokens, context

    def __len__(self) -> int:
        return self.tokens.numel() // (self.context + 1)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        start = index * (self.context + 1)
        window = self.tokens[start : start + self.context + 1].long()
        return window[:-1], window[1:]

    def batch(self, begin: int, end: int) -> tuple[torch.Tensor, torch.Tensor]:
        """Items [begin, end), stacked."""
        width = self.context + 1
        rows = self.tokens[begin * width : end * width].view(end - begin, width).long()
        return rows[:, :-1], rows[:, 1:]


@lru_cache(maxsize=1)
def corpus(text: str) -> torch.Tensor:
    """Return the corpus as uint8 values below 128."""
    return load_tokens(text or str(Path(sysconfig.get_paths()["stdlib"]) / "*.py")).clamp(max=127)


def corpus_digest(settings: Settings) -> str:
    """SHA-256 of the clamped text."""
    return hashlib.sha256(corpus(settings.text).numpy().tobytes()).hexdigest()


def training_windows(settings: Settings) -> Windows:
    """All but the last 200 kB."""
    if settings.pretrained:
        return _tokenized(settings.pretrained, settings.context, settings.text)[0]
    return Windows(corpus(settings.text)[:-VALIDATION_BYTES], settings.context)


def validation_windows(settings: Settings) -> Windows:
    """The last 200 kB."""
    if settings.pretrained:
        return _tokenized(settings.pretrained, settings.context, settings.text)[1]
    held_out = corpus(settings.text)[-VALIDATION_BYTES:]
    return _shuffled(held_out, settings.context) if settings.text else Windows(held_out, settings.context)


def _shuffled(tokens: torch.Tensor, context: int) -> Windows:
    """Return the windows in a fixed random order, so that the first ones are typical."""
    rows = tokens[: len(tokens) // (context + 1) * (context + 1)].view(-1, context + 1)
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))
    return Windows(rows[order].flatten(), context)


@lru_cache(maxsize=1)
def _tokenized(name: str, context: int, text: str) -> list[Windows]:
    """Return a pretrained model's training and validation windows."""
    tokenizer, found = import_module("transformers").AutoTokenizer.from_pretrained(name), []
    for part in (corpus(text)[:FINE_TUNING_BYTES], corpus(text)[-VALIDATION_BYTES:]):
        tokens = torch.tensor(tokenizer(part.numpy().tobytes().decode(), verbose=False).input_ids)
        found.append(_shuffled(tokens, context))
    return found


def _pretrained(settings: Settings) -> dict[str, Any]:
    """Return the Trainer arguments that differ for a pretrained model."""
    models = import_module("transformers").AutoModelForCausalLM
    return {
        "layers": None,
        "model": models.from_pretrained(settings.pretrained, dtype=torch.float32, use_cache=False),
        "loss": lambda output, targets: loss(output.logits, targets),
        "optimizer": lambda parameters: torch.optim.Adam(parameters, lr=settings.lr, fused=True),
    }


def trainer_arguments(settings: Settings, seed: int) -> dict[str, Any]:
    """Return the Trainer arguments, except for the layout."""
    return {
        "layers": build_layers(settings.model),
        "loss": loss,
        "optimizer": lambda parameters: torch.optim.Adam(parameters, lr=settings.lr, betas=(0.9, 0.999)),
        "data": training_windows(settings),
        "microbatch_size": settings.microbatch_size,
        "microbatches": settings.microbatches,
        "clip_norm": settings.clip_norm,
        "seed": seed,
        **(_pretrained(settings) if settings.pretrained else {}),
    }
