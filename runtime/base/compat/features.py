"""The features for which the libraries' tables list private names, as error messages call them."""

from typing import Final

RUN: Final = "holdfast run"
LAUNCH_COMMAND: Final = "a launch command behind holdfast run"
NUMA_BINDING: Final = "--numa-binding"
REBUILDABLE_GROUPS: Final = "--keep-ranks or --warm-standbys"
KEEP_RANKS: Final = "--keep-ranks"
TRAINER: Final = "holdfast.Trainer"
PROTECT: Final = "protect()"
CUDA: Final = "training on a GPU"
NCCL: Final = "--transport nccl"
GLOO: Final = "--transport gloo"
PLUGIN: Final = "the accelerator's transport"
FRAMEWORK_TRAINER: Final = "protecting a Trainer"
FRAMEWORK_LOOP: Final = "protecting a training loop"
STREAMS: Final = "resuming a Hugging Face stream"
SAVED_NAMES: Final = "converting the tensor names of a transformers model"
