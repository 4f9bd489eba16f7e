"""The universal checkpoint format, and the library that writes, reads and verifies it. Does not import torch.

    model      the data model of a checkpoint       geometry  intersections of boxes and flat ranges
    read       verified reads of any region         open      opens folders in Holdfast's format
    retention  the `latest` pointer and pruning     write/    streaming, resumable, atomic writes
    mapping/   other layouts of the same model      tools/    verify, diff, merge, adopt

docs/reference/checkpoint-format.md specifies the format. This file imports nothing, so that code which only reads
headers does not load the digest library.
"""
