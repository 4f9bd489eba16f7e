"""Other frameworks' checkpoint formats: detection, and reading and writing without the framework installed.

    open_any(path)                                   returns a Checkpoint that refers to the original files
    write_as("deepspeed:zero3,dp=6", reader, path)   writes files that DeepSpeed's usual loader reads

No code that a pickle names is ever run; see pickles/unpickle.py. Each format provides detect(path), open(path) and
write(reader, target, ...), and is imported on first use. Invariants:

* a path is opened by the first format in FORMATS that recognizes it; if none does, the error lists the formats;
* a writer's target appears complete or not at all, and never replaces an existing path.
"""

from .registry import FORMATS, TARGETS, Target, detect, open_any, parse_target, write_as

__all__ = ["FORMATS", "TARGETS", "Target", "detect", "open_any", "parse_target", "write_as"]
