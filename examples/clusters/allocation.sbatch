#!/bin/bash
# One allocation of several nodes. The node count, node ranks and first node's name come from srun's variables.
#
#     sbatch --nodes=8 --gpus-per-node=8 allocation.sbatch --nproc-per-node 8 train.py
#
#SBATCH --job-name=holdfast
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --no-kill
#SBATCH --signal=USR1@120
run=${RUN:-$SLURM_SUBMIT_DIR/run}

# Without these three options srun kills all tasks when one node is lost.
srun --no-kill --kill-on-bad-exit=0 --wait=0 \
    holdfast run --log-dir "$run" --checkpoint-dir "$run/checkpoints" --resume latest "$@"
