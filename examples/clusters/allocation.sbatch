#!/bin/bash
# One allocation of several nodes. The node count, node ranks and first node's name come from srun's variables.
#
#     sbatch --job-name=baseline --nodes=8 allocation.sbatch train.py
#
# Each GPU gets one rank. No GPU is free for the ranks of a lost node, so the other nodes save the last step, and the job
# is requeued. With --min-ranks they continue instead, unless the lost node is the one that runs this script.
#
#SBATCH --job-name=holdfast
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --gpus-per-node=8
# All of the node's memory, because snapshots count against the limit.
#SBATCH --mem=0
#SBATCH --no-kill
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=USR1@120
gpus=${SLURM_GPUS_PER_NODE:-1} # N or TYPE:N
run=${RUN:-$SLURM_SUBMIT_DIR/runs/$SLURM_JOB_NAME}
[ -d "$run/checkpoints" ] && set -- --checkpoint-dir "$run/checkpoints" "$@" # a job that an earlier recipe began
mkdir -p "$run" || exit 1

# Only processes with this secret can join the job. srun passes the variable to every node.
HOLDFAST_TOKEN=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
export HOLDFAST_TOKEN

# Parity takes each node's fastest network card. Name an interface, such as ib0, if the nodes cannot connect over that.
export HOLDFAST_PARITY_SOCKET_IFNAME=${HOLDFAST_PARITY_SOCKET_IFNAME:-fastest}

of_job() { squeue --noheader --jobs "$SLURM_JOB_ID" --format "$1"; }

# Holdfast stops in time to save before this time. Slurm 22.05 does not set the variable.
end=${SLURM_JOB_END_TIME:-$(SLURM_TIME_FORMAT=%s of_job %e)}
[[ $end =~ ^[0-9]+$ ]] && export SLURM_JOB_END_TIME=$end

# Requeue the job, away from the nodes on which Holdfast has excluded a device.
requeue() {
    trap '' TERM # Slurm changes only a pending job, and the requeue signals this shell.
    local bad
    bad=$(sed -nE 's/.*"host": "([^".]+).*/\1/p' "$run"/holdfast-logs/bad-devices/*.json 2>/dev/null)
    bad=$(sinfo --noheader --Node --format '%n %N' | awk -v bad="$bad" '
        BEGIN { split(bad, names); for (i in names) is_bad[names[i]] } $1 in is_bad { print $2 }')
    [ -z "$bad" ] || bad=$(scontrol show hostnames "$(echo $(of_job %x) $bad)" | sort -u | paste -sd ,)
    scontrol requeue "$SLURM_JOB_ID"
    [ -z "$bad" ] || scontrol update JobId="$SLURM_JOB_ID" ExcNodeList="$bad"
}

# Wait until this node's task of a step has exited. Slurm's controller never hears of that once srun is gone.
await_task() {
    while scontrol listpids "$1" "$SLURMD_NODENAME" 2>/dev/null | awk '$4 == 0' | grep -q .; do sleep 1; done
}

# Whether this script has not touched watch.log since the last call. NFS refreshes a file's time when it is opened.
is_silent() {
    local before=$touched
    touched=$(stat -c %y - <"$run/watch.log")
    [ "$touched" = "$before" ]
}

# With --no-kill, Slurm keeps the job when it loses the node of this script. So every other node watches for that loss.
# It asks Slurm's controller only while this script is silent.
watch_node() {
    trap '' USR1
    [ "$SLURMD_NODENAME" != "$1" ] || return 0
    local nodes step count touched
    sleep $((5 * SLURM_NODEID)) # All nodes together look once in five seconds.
    until is_silent && nodes=$(of_job %N) && nodes=$(scontrol show hostnames "$nodes") && ! grep -qxF "$1" <<<"$nodes"; do
        sleep $((5 * SLURM_NNODES))
    done
    grep -qxF "$SLURMD_NODENAME" <<<"$nodes" || return 0
    echo "$SLURMD_NODENAME: node $1 is lost, so job $SLURM_JOB_ID saves its state and is requeued"
    step=$(squeue --noheader --steps --jobs "$SLURM_JOB_ID" --format '%i %j' | awk '$2 == "train" { print $1 }')
    count=$(wc -l <<<"$nodes")
    scancel --signal=USR1 "$SLURM_JOB_ID"
    [ -z "$step" ] || srun "${survive[@]}" --overlap --nodes="$count" --ntasks="$count" \
        bash -c "trap '' USR1; $(declare -f await_task); await_task $step"
    requeue
}

# Without these three options srun kills all tasks when one node is lost.
survive=(--no-kill --kill-on-bad-exit=0 --wait=0)
watcher="$(declare -p run survive; declare -f of_job requeue await_task is_silent watch_node)"
srun "${survive[@]}" --job-name=watch --overlap \
    bash -c "$watcher; watch_node $SLURMD_NODENAME >>\"\$run/watch.log\" 2>&1" >>"$run/watch.log" 2>&1 &
while kill -0 $$; do touch -c "$run/watch.log"; sleep 3; done &>/dev/null &

began=$(date +%s)
# A site's default binding could confine the task, and so all ranks of its node, to one core.
srun "${survive[@]}" --job-name=train --cpu-bind=none \
    holdfast run --experiment "$run" --nproc-per-node "${gpus##*:}" "$@"
code=$?
[ $code != 0 ] || exit 0

# After a lost node, srun's code need not be Holdfast's, so this reads the log. A stop by a signal is left to Slurm.
log=$run/holdfast-logs/events.jsonl
[ -f "$log" ] && [ "$(stat -c %Y "$log")" -gt "$began" ] || log=/dev/null
if last=$(grep '"event":"exit"' "$log"); then
    tail -n 1 <<<"$last" | grep '"exit_code":75' | grep -qv '"reason":"stopped by' || exit $code
else # The launch has ended before its hosts met.
    [ "$(of_job %D)" -lt "$SLURM_JOB_NUM_NODES" ] || exit $code
fi

# A cause that returns in every launch must not requeue the job for ever.
idle=$run/launches-without-checkpoint
if grep -q '"event":"checkpoint_written"' "$log"; then : >"$idle"; else echo "$SLURM_JOB_ID" >>"$idle"; fi
if [ "$(grep -cx "$SLURM_JOB_ID" "$idle")" -ge 3 ]; then
    echo "three launches in a row have saved no checkpoint, so the job is not requeued" >&2
    exit 1
fi
requeue
exit $code
