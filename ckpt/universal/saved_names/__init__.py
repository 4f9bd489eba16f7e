"""Presents a transformers model under the names that save_pretrained() writes, without importing transformers."""
