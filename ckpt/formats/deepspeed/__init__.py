"""DeepSpeed checkpoints: the native files of every ZeRO stage, and universal checkpoints."""
