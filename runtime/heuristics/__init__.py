"""Everything that infers something from the user's program which nobody has declared.

The core works without this folder, and reaches it only through ../registry.py. Importing a package here loads no torch.
"""
