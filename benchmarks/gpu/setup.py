"""What the GPU benchmark and its training script both know: the models' sizes, and the files that steer the script."""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

SAVE: Final = Path("save")
"""The plain loop removes this file, and begins a checkpoint."""
DETERMINISTIC: Final = Path("deterministic")
"""While this file exists, the plain loop uses deterministic kernels."""
BYTES_PER_PARAMETER: Final = 12
"""A weight and AdamW's two moments, in float32."""


@dataclass(frozen=True, kw_only=True)
class Size:
    """A Llama with tied embeddings, and the length of its sequences."""

    width: int
    mlp: int
    layers: int
    heads: int
    key_value_heads: int
    words: int
    tokens: int

    def config(self) -> dict[str, int]:
        """The arguments of LlamaConfig."""
        return {
            "hidden_size": self.width,
            "intermediate_size": self.mlp,
            "num_hidden_layers": self.layers,
            "num_attention_heads": self.heads,
            "num_key_value_heads": self.key_value_heads,
            "vocab_size": self.words,
        }

    @property
    def state_bytes(self) -> int:
        """The size of a snapshot or a checkpoint."""
        attention = 2 * self.width**2 * (self.heads + self.key_value_heads) // self.heads
        block = attention + 3 * self.width * self.mlp + 2 * self.width
        return BYTES_PER_PARAMETER * (self.layers * block + (self.words + 1) * self.width)


SIZES: Final = {
    "tiny": Size(width=16, mlp=16, layers=1, heads=2, key_value_heads=1, words=256, tokens=8),
    "135m": Size(width=576, mlp=1536, layers=30, heads=9, key_value_heads=3, words=49152, tokens=2048),
    "1b": Size(width=2048, mlp=8192, layers=16, heads=32, key_value_heads=8, words=128256, tokens=2048),
}
"""The last two have the shapes of SmolLM2-135M and Llama 3.2 1B."""
