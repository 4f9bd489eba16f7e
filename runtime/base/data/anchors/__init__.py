"""Resumes a stream in bounded time with the same samples, for both Trainer and protect().

loader.py     an anchor: for each worker of a loader, the batches received and its latest mark
reader.py     a mark: where a worker's dataset and generators were before a batch, with that batch's digest
attempt.py    judges and undoes an attempt to resume at a mark
cursor.py     the position of a dataset, and how to go there
stages.py     the position in each stage of a Hugging Face stream
strands.py    carries the position of each source into another mixture

For a Trainer, trainer_stream.py gives a stream its state, and preparation.py skips the work for other ranks.
"""
