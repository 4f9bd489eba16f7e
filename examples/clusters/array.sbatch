#!/bin/bash
# A job array of one-host tasks: HOSTS tasks train, other running tasks are spares, and queued ones replace lost hosts.
#
#     sbatch --job-name=baseline array.sbatch train.py --config llama.toml
#     HOSTS=8 sbatch --job-name=baseline --array=0-15%9 --gpus-per-node=4 array.sbatch train.py
#
#SBATCH --job-name=holdfast
#SBATCH --array=0-7%3
#SBATCH --nodes=1
#SBATCH --exclusive
#SBATCH --gpus-per-node=8
# All of the node's memory, because snapshots count against the limit.
#SBATCH --mem=0
#SBATCH --requeue
#SBATCH --open-mode=append
set -u
run=${RUN:-$SLURM_SUBMIT_DIR/runs/$SLURM_JOB_NAME} # on a file system that all nodes share; a later array resumes from it
[ -d "$run/checkpoints" ] && set -- --checkpoint-dir "$run/checkpoints" "$@" # a job that an earlier recipe began
task=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID

# Holdfast stops in time to save before this time. Slurm 22.05 does not set the variable.
end=${SLURM_JOB_END_TIME:-$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs "$task" --format %e)}
[[ $end =~ ^[0-9]+$ ]] && export SLURM_JOB_END_TIME=$end

# Parity takes each node's fastest network card. Name an interface, such as ib0, if the nodes cannot connect over that.
export HOLDFAST_PARITY_SOCKET_IFNAME=${HOLDFAST_PARITY_SOCKET_IFNAME:-fastest}

# Only hosts that can read the private file $run/.rendezvous.secret, which Holdfast creates, can join the job.
holdfast run --nnodes "${HOSTS:-3}" --rdzv-file "$run/rendezvous" --lost-host wait --host-wait 3600 \
    --experiment "$run" --nproc-per-node "${SLURM_GPUS_ON_NODE:-1}" "$@" &
agent=$!

# With proctrack/cgroup only this shell gets Slurm's SIGTERM. A signal also ends `wait`, so wait again.
trap 'kill -TERM $agent 2>/dev/null' TERM
trap 'kill -USR1 $agent 2>/dev/null' USR1
while kill -0 $agent 2>/dev/null; do wait $agent; done
wait $agent
code=$?

# Exit code 75 asks for a requeue. A cancelled or preempted task is no longer RUNNING, and is left to Slurm.
if [ $code = 75 ] && [ "$(squeue --noheader --jobs "$task" --format %T)" = RUNNING ]; then
    # The array's pending tasks avoid the nodes on which Holdfast has excluded a device.
    bad=$(sed -nE 's/.*"host": "([^".]+).*/\1/p' "$run"/holdfast-logs/bad-devices/*.json 2>/dev/null)
    bad=$(sinfo --noheader --Node --format '%n %N' | awk -v bad="$bad" '
        BEGIN { split(bad, names); for (i in names) is_bad[names[i]] } $1 in is_bad { print $2 }')
    avoided=$(squeue --noheader --jobs "$task" --format %x)
    [ -z "$bad" ] || bad=$(scontrol show hostnames "$(echo $avoided $bad)" | sort -u | paste -sd ,)
    trap '' TERM # Slurm changes only a pending task, and the requeue signals this shell.
    scontrol requeue "$task"
    [ -z "$bad" ] || scontrol update JobId="$SLURM_ARRAY_JOB_ID" ExcNodeList="$bad"
fi
exit $code
