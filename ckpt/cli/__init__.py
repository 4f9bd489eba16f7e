"""`holdfast ckpt`: inspect, verify, convert, compare and merge checkpoints of any supported framework.

`app` dispatches to one module per verb (or per group of similar verbs). The verbs share `arguments` (options),
`console` (output), `source` (opening a checkpoint) and `transfer` (writing one).

The commands import neither torch, nor Holdfast's trainer, nor the framework that wrote the checkpoint.
"""

from .app import main

__all__ = ["main"]
