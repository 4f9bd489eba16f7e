"""torch.save files: reading them in place, writing them as a stream, and finding the model and optimizer in them."""
