"""Restores the attributes that change in a loader's samplers, dataset and collator."""
