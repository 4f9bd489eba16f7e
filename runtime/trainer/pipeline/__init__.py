"""Pipeline parallelism of the Trainer: schedules, their execution, swapped stages and tied gradients."""
