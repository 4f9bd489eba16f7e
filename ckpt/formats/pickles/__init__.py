"""Reading and writing pickles without importing or running anything that they name."""
