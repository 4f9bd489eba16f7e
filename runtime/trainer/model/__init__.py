"""`Trainer(model=...)`: splits an unmodified nn.Module into layers by running its forward on every stage."""
