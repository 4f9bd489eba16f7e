"""The state of Megatron Core's models and optimizers."""
