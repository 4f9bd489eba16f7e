"""The checkpoints of transformers' Trainer, Accelerate, Lightning and PEFT, read and written without them."""
