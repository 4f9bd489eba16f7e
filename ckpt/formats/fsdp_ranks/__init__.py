"""One torch.save file for each FSDP rank, as verl and SkyRL write them."""
