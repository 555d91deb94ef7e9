#!/bin/bash
#SBATCH --job-name=train
#SBATCH --time=04:00:00
# Slurm sends SIGUSR1 to this shell only (B:) 90 s before the time limit. The shell then tells training to save and
# exit.
#SBATCH --signal=B:USR1@90
set -eu

export SPORE_DIR="/tmp/spore-$SLURM_JOB_ID"       # on a local disk; each job is a separate node
export SPORE_NODE="slurm-$SLURM_JOB_ID"
export SPORE_NOTICE_SECONDS=90                    # must match --signal
: "${SPORE_FLUSH_SECONDS:=25}"                    # below KillWait (30 s, see `scontrol show config`)
export SPORE_FLUSH_SECONDS
export SPORE_EPHEMERAL=true
: "${SPORE_TOKEN:?sbatch --export=ALL,SPORE_TOKEN=…,SPORE_BUNDLE=…}"

# Returns a child's exit status. A signal interrupts `wait`, so this retries; bash remembers an exited child's status.
end_of() {
    while kill -0 "$1" 2>/dev/null; do wait "$1" || true; done
    wait "$1"
}

# Sends SIGTERM only once, because a second one would abort the final flush.
end_spore() {
    [ -n "$told" ] || kill -TERM "$spore" 2>/dev/null || true
    told=1
}

told=''
sh deploy/spot/spore-spot.sh run &
spore=$!
# At `scancel`, a preemption and the time limit Slurm sends SIGTERM to this shell and to the steps, and SIGKILL to all
# after KillWait (scancel(1), slurm.conf(5)). The agent ingests what training saves in between.
trap end_spore TERM
# Wait for the agent, because installing and joining can fail. Without an agent, the output is lost with the job's disk.
until sh deploy/spot/spore-spot.sh ready 2>/dev/null && [ -z "$told" ]; do
    kill -0 "$spore" 2>/dev/null || { echo "the agent exited, so training was not started" >&2; exit 2; }
    sleep 1
done
# `scancel --signal` reaches the steps but not this shell. Sending SIGTERM to srun itself would kill the steps.
trap 'kill -USR1 "$spore" || true; scancel --signal=TERM "$SLURM_JOB_ID" || true' USR1

srun python train.py --out "$SPORE_DIR/files" &
code=0
end_of $! || code=$?

# Training has finished. Replicate its last output, then exit with its status.
if [ -z "$told" ]; then
    sh deploy/spot/spore-spot.sh safe --deadline 600 &
    end_of $! || true
fi
end_spore
end_of "$spore" || echo "the job's disk holds artifacts that were not replicated" >&2
exit "$code"
