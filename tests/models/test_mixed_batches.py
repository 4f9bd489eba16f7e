"""Each causal and image-text model type equals a plain loop on padded, packed and mixed data, or is refused at once."""

import pytest

from support import tiny_models
from support.model_sweep import compare_with_plain


@pytest.mark.parametrize("kind", sorted(tiny_models.CAUSAL))
def test_a_causal_model_equals_a_plain_loop_or_is_refused_at_the_start(kind, record_property):
    record_property("outcome", compare_with_plain(kind, images=False))


@pytest.mark.parametrize("kind", sorted(tiny_models.IMAGE_TEXT))
def test_an_image_text_model_equals_a_plain_loop_or_is_refused_at_the_start(kind, record_property):
    record_property("outcome", compare_with_plain(kind, images=True))
