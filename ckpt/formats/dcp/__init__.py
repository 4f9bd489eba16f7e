"""PyTorch distributed checkpoints (DCP), including Megatron's."""
