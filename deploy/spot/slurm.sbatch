#!/bin/bash
# Trains under `spore run` on the node's local disk, and requeues the job before its time limit. Install spore where the
# compute nodes can run it, change the command in `train`, and submit the job with a token from an issuer:
#
#   export SPORE_TOKEN=...   # spore token --guest --write 'train-*/*' --uses 100 --ttl 7d
#   sbatch slurm.sbatch
#
# The run is named after the job, as in train-1234. To continue it in a new job, submit that with RUN=train-1234.
#SBATCH --job-name=train
#SBATCH --nodes=1
#SBATCH --time=04:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
# Slurm sends SIGUSR1 to this shell only (B:), 300 s before the time limit. That must cover a save, its upload and the
# agent's final flush.
#SBATCH --signal=B:USR1@300
set -eu

: "${SPORE_TOKEN:?create a token with spore token, and export SPORE_TOKEN before you run sbatch}"
: "${RUN:=${SLURM_JOB_NAME:-train}-$SLURM_JOB_ID}"
attempt=${SLURM_RESTART_COUNT:-0}
work=/tmp/spore-$SLURM_JOB_ID # on a local disk
export OUTPUTS=$work/outputs STARTED=$work/started-$attempt
# Each attempt of each job is a separate node, so several jobs can share a machine.
export SPORE_DIR=$work/node-$attempt SPORE_NODE=slurm-$SLURM_JOB_ID-$attempt
export SPORE_FLUSH_SECONDS=${SPORE_FLUSH_SECONDS:-25} # below KillWait (30 s; see `scontrol show config`)
export PATH=${SPORE_PREFIX:+$SPORE_PREFIX/current/bin:}$PATH

# srun kills its tasks when it receives SIGTERM, so pass the signal on with scancel, which reaches only the tasks.
# shellcheck disable=SC2317 # `spore run` calls it
train() {
    trap 'scancel --signal=TERM "$SLURM_JOB_ID"' TERM
    touch "$STARTED"
    srun python train.py --out "$OUTPUTS" &
    exit_code_of $!
}

# A signal interrupts `wait`, so repeat it. bash remembers the exit code of a child that has exited.
exit_code_of() {
    while kill -0 "$1" 2>/dev/null; do wait "$1" || true; done
    wait "$1"
}

[ -O "$work" ] || mkdir -m 700 "$work"
requeue='' terminated='' code=0
events=$work/events-$attempt
spore run --name "$RUN" --dir "$OUTPUTS" --events "$events" -- bash -c "$(declare -f train exit_code_of); train" &
run=$!
trap 'requeue=1; kill -TERM "$run" 2>/dev/null || true' USR1
# SIGTERM comes from scancel, the time limit or a preemption. Slurm itself requeues a preempted job.
trap 'requeue=; terminated=1; kill -TERM "$run" 2>/dev/null || true' TERM
exit_code_of "$run" || code=$?

# 75 means preempted and safe. Delete the files only if the cluster has all of them.
if spore stop && { [ "$code" = 0 ] || { [ "$code" = 75 ] && [ -e "$STARTED" ]; }; }; then
    rm -rf "$work"
else
    echo "the files of this attempt remain in $work on $(hostname)" >&2
fi
# Slurm does not requeue a job that exits within a partition's GraceTime, which sends no signal to this shell.
if [ "$code" = 75 ] && [ -z "$terminated" ]; then requeue=1; fi
# 74 means that the last save is not safe. The next attempt then continues from the one before.
if [ "$code" = 74 ] && [ -z "$terminated" ] && grep -q '"stopping"' "$events"; then requeue=1; fi # a cloud's notice
if [ -n "$requeue" ] && { [ "$code" = 75 ] || [ "$code" = 74 ]; }; then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
