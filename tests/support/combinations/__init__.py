"""Generated jobs that combine features, and their comparison with plain PyTorch.

table.py lists the dimensions. program.py builds a job's model and optimizers, without Holdfast. trainer_job.py and
protect_job.py are the scripts, and compare.py runs them.
"""
