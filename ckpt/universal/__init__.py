"""The universal checkpoint: a data format and the library that writes, reads and verifies it. Imports no torch.

    model     what a checkpoint is: values            geometry  boxes and flat ranges: intersections
    read      any region of any tensor, verified      open      our own folders; refuses the rest
    latest    which one is newest; which may go       write/    streaming, resumable, all or nothing
    mapping/  another layout of the same model        tools/    verify, diff, merge, adopt

docs/reference/checkpoint-format.md specifies the bytes. Nothing is imported here: a reader of headers needs no digests.
"""
