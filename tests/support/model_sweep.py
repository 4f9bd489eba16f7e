"""Compares a split model of transformers with its plain forward and backward, on every kind of microbatch."""

from contextlib import suppress

import pytest
import torch

from holdfast.proto.errors import ConfigError

from support import tiny_models
from support.staging import Pipeline, unsplit


def thirds(layers):
    return sorted({0, layers // 3, 2 * layers // 3})


def compare_with_plain(kind, *, images):
    """Return the names of the microbatches that equal plain PyTorch's, or the reason of a refusal at the start.

    The model is traced once on a text and once on an image. The test is skipped if no small model runs by itself.
    """
    try:
        model = tiny_models.tiny(kind, images=images)
    except Exception as error:
        pytest.skip(f"no small {kind} can be built: {type(error).__name__} {str(error)[:100]}")
    batches = tiny_models.text_batches() | (tiny_models.image_batches(model) if images else {})
    expected = {}
    for name, batch in batches.items():
        with suppress(Exception):
            loss, gradients = unsplit(model, batch, use_cache=False)
            if all(value.isfinite().all() for value in (loss, *gradients.values())):
                expected[name] = loss, gradients
    if not expected.keys() & {"full", "image"}:
        pytest.skip(f"no small {kind} runs by itself")
    for first in sorted(expected.keys() & {"full", "image"}):
        try:
            pipeline = Pipeline(model, batches[first], thirds)
        except ConfigError as error:
            return str(error)
        for name, (loss, gradients) in expected.items():
            total, count, found = pipeline.run(batches[name])
            means = total / count, {key: gradient / count for key, gradient in found.items()}
            scale = max(1.0, *(gradient.abs().max().item() for gradient in gradients.values()))
            label = f"{name} after {first}: {{}}".format
            torch.testing.assert_close(means, (loss, gradients), rtol=1e-5, atol=1e-5 * scale, msg=label)
    return [*expected]
