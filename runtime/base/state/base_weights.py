"""Digests of the weights under an adapter as training began, by which an export finds those that have changed.

They are a part of the topic `adapter` (ckpt/formats/frameworks/adapters.py). Each covers a flat range of a complete
tensor, so it stays valid under another layout.
"""

import json
from collections.abc import Iterable

from holdfast.ckpt.universal.accounting import ADAPTER, BASE_DIGESTS
from holdfast.ckpt.universal.chunks import digest
from holdfast.ckpt.universal.model_names import unwrapped

from .digest import host_bytes
from .owner import Entry


def with_digests(topics: str, entries: Iterable[Entry]) -> str:
    """Add the digests of the frozen weights and buffers to a model's topics. Empty if the model has no adapter."""
    found = json.loads(topics or "{}")
    if ADAPTER not in found:
        return ""
    digests = {}
    for entry in entries:
        if (entry.frozen or entry.state == "buffer") and entry.tensor.numel() and entry.selection is None:
            stop = entry.start + entry.tensor.numel()
            digests[unwrapped(entry.name)] = {f"{entry.start}:{stop}": digest(host_bytes(entry.tensor).numpy().data)}
    found[ADAPTER][BASE_DIGESTS] = digests
    return json.dumps(found)


def with_stored_digests(topics: str, stored: str) -> str:
    """Like with_digests(), with those in the topics of a restored state. Empty if that has none."""
    found = json.loads(topics or "{}")
    digests = json.loads(stored or "{}").get(ADAPTER, {}).get(BASE_DIGESTS) if ADAPTER in found else None
    if digests is None:
        return ""
    found[ADAPTER][BASE_DIGESTS] = digests
    return json.dumps(found)
