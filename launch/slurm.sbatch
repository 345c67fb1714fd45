#!/usr/bin/env bash
# Train on one or more Slurm nodes, across time limits: one task per node runs launch/torchrun.sh.
#
#   sbatch --nodes=2 --gpus-per-node=8 --time=24:00:00 launch/slurm.sbatch train configs/x.yaml key=value ...
#
# The checkout and the working directory (sbatch --chdir) must be on a file system that every node sees. Arguments are
# megarl's own; training jobs also get --resume, so they continue from the run's latest checkpoint if there is one. The
# run folder is run.dir from the arguments (not from the config), else runs/<job name>-<job id>; set run.dir to continue
# the run in a later job. A study uses the first node and its own study.dir; if the nodes have no internet, first run
# `megarl study CONFIG --prepare` on the login node, and submit with HF_HUB_OFFLINE=1.
# Environment variables, all optional, with their defaults in brackets:
#   NPROC_PER_NODE  ranks per node (the GPUs of its task; 1 without GPUs)
#   MASTER_ADDR     where rank 0 listens (the allocation's first node)
#   MASTER_PORT     its port (15000-29999, from the job id)
#   SRUN_OPTIONS    more options for srun, for example for a container
#   SPARE_NODES     how many of the job's nodes wait to replace a lost one (0)
#   MAX_RESTARTS, JOIN_SECONDS, HEALTH_CHECK    see launch/torchrun.sh
#
# After a crash, a hang or a lost node, training jobs restart within the job. If too few healthy nodes are left, or the
# first node's launcher dies, this script requeues the job without the faulty nodes, at most three times without a new
# checkpoint.
#
# The job takes whole nodes with all their memory (--exclusive --mem=0). Where the partition limits memory, pass
# --mem within that limit. For part of a node, submit with
#   sbatch --oversubscribe --gpus-per-node=2 --cpus-per-task=24 --mem=200G ...
#
# megarl saves and exits when its next step would not fit before the time limit, and on SIGTERM; this script then
# requeues the job. As a fallback, Slurm sends it USR1 300 s before the limit, which makes it create the file STOP in
# the run folder. To stop a run for good, create STOP yourself: the run saves and isn't requeued. An evaluation is
# requeued at USR1, and continues after the results that it has saved. A rehearsal is never requeued by this script.
#SBATCH --job-name=megarl
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --no-kill
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.out
set -euo pipefail

fail() {
    echo "slurm.sbatch: $*" >&2 || true
    exit 2
}
log() { echo "$(date -Is) $*" || true; } # the log may be on storage that is failing
[[ -n ${SLURM_JOB_ID:-} ]] || fail "submit it with sbatch"
(($# > 0)) || fail "no command; try: sbatch launch/slurm.sbatch train configs/x.yaml"
export SLURM_EXPORT_ENV=ALL # after sbatch --export=..., srun would not pass on what is exported below

job=$SLURM_JOB_ID # in an array, one task's id is also that of the whole array
[[ -z ${SLURM_ARRAY_TASK_ID:-} ]] || job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
job_field() { SLURM_TIME_FORMAT=%s scontrol show job "$job" 2>/dev/null | sed -n "s/^\(.* \)\?$1=//p" || true; }
job_word() { job_field "$1" | awk 'NR == 1 { print $1 }'; }

# Slurm runs a copy of this file.
for root in "${root:-}" "$(dirname "${BASH_SOURCE[0]}")/.." "$(job_field Command | sed 's,/launch/slurm.*,,')" \
    "$PWD" "${SLURM_SUBMIT_DIR:-}" ""; do
    [[ -z $root || ! -x $root/launch/torchrun.sh ]] || break
done
[[ -n $root ]] || fail "no launch/torchrun.sh beside this script or in $PWD; submit it from the checkout"
root=$(cd "$root" && pwd)

command=$1 arguments=("$@")
[[ $command == study ]] && key=study.dir || key=run.dir
run_dir=runs/$SLURM_JOB_NAME-$SLURM_JOB_ID
for argument in "$@"; do
    [[ $argument == "$key"=* ]] && run_dir=${argument#"$key"=}
done
[[ $run_dir != \~/* ]] || run_dir=~/${run_dir#\~/} # no shell expands ~ there, but megarl does
[[ $run_dir == /* ]] || run_dir=$PWD/$run_dir      # also valid in a container
[[ $command =~ ^(train|sft|dpo|eval|rehearse)$ ]] && arguments+=("run.dir=$run_dir")
[[ $command =~ ^(train|sft|dpo)$ ]] && arguments+=(--resume)
if [[ $command == rehearse ]]; then # it has nothing to save or continue, and leaves the run folder alone
    run_dir=$run_dir.rehearsal
else
    mkdir -p "$run_dir"
fi

# This script's own STOP is empty and dated 1970. A user's touch makes it the user's.
stop_file=$run_dir/STOP
[[ $command != study ]] || export MEGARL_STOP_FILES=$stop_file # the study's folder may be its config's
remove_own_stop() { [[ $(stat -c %Y:%s "$stop_file" 2>/dev/null) != 1:0 ]] || rm -f "$stop_file"; }
remove_own_stop
if [[ -e $stop_file ]]; then
    submitted=$(job_word SubmitTime)
    [[ $submitted =~ ^[0-9]+$ ]] || submitted=$(date +%s)
    if ((${SLURM_RESTART_COUNT:-0} > 0 || $(stat -c %Y "$stop_file") > submitted)); then
        log "stopped by $stop_file; submit the job again to continue"
        exit 0
    fi
    mv --backup=numbered "$stop_file" "$stop_file.old"
    log "$stop_file is older than this job: renamed to STOP.old"
fi

is_running() { [[ $(job_word JobState) =~ ^(RUNNING)?$ ]]; } # else Slurm has cancelled, preempted or requeued it
requeued=false
requeue() {
    if ! $requeued && is_running; then
        requeued=true
        log "$1"
        local excluded
        excluded=$(nodes_to_exclude) || true
        if [[ -z $excluded ]] && compgen -G "$MEGARL_FAULTY_NODES*" >/dev/null; then
            log "the faulty node is not excluded: the job names its nodes, or its partition has too few others"
        fi
        trap '' TERM # a requeue sends it to all of this script's processes, and only then can nodes be excluded
        for ((tries = 1; ; tries++)); do # the controller may be restarting, or failing over
            if scontrol requeue "$job"; then
                [[ -z $excluded ]] || exclude "$excluded"
                break
            fi
            ((tries < 60)) || { log "not requeued: submit the job again to continue" && exit 1; }
            sleep $((tries < 10 ? tries : 10)) || true
            is_running || break
        done
    fi
}
nodes_to_exclude() { # none if the job asks for certain nodes, or the partition would have too few others
    local faulty excluded nodes
    faulty=$(compgen -G "$MEGARL_FAULTY_NODES*" | sed 's/.*-faulty-//' | paste -sd ,) || true
    [[ $faulty && $(job_word ReqNodeList) == "(null)" ]] || return 0
    excluded=$(job_word ExcNodeList | sed 's/^(null)$//')
    excluded=${excluded:+$excluded,}$faulty
    nodes=$(sinfo -h -N -r -p "$(job_word Partition)" -t idle,alloc,mix,comp -o %N | sort -u) || return 0
    if (($(grep -cvxFf <(scontrol show hostnames "$excluded") <<<"$nodes") >= SLURM_JOB_NUM_NODES)); then
        echo "$excluded"
    fi
}
exclude() {
    for _ in 1 2 3 4 5; do
        if scontrol update JobId="$job" ExcNodeList="$1"; then
            log "the job now excludes $1"
            return
        fi
        sleep 2
    done
    log "the job may get a faulty node again; run: scontrol update JobId=$job ExcNodeList=$1"
}
saved() { stat -c %s "$run_dir/problems.jsonl" 2>/dev/null || echo 0; } # size of what an evaluation has saved
saved_before=$(saved)
ended=$run_dir/.status-$SLURM_JOB_ID-$$ # empty while the first node's task runs, then its exit status; .N: node N's
export MEGARL_FAULTY_NODES=$ended-faulty- # a faulty node creates this file, with its name at the end
export MEGARL_SUBMITTERS_ENVIRONMENT=${VIRTUAL_ENV:-${CONDA_PREFIX:-}}
time_is_up=false
# shellcheck disable=SC2317,SC2329  # called by the trap
near_time_limit() {
    if [[ $command == rehearse ]]; then
        log "time limit is near: the rehearsal may need more time"
    elif [[ $command == eval ]] && (($(saved) == saved_before)); then
        log "time limit is near, and no problem was finished: give it more time, or a lower eval.problems_per_batch"
    elif [[ $command == eval ]]; then # an evaluation saves its results as it goes
        requeue "time limit is near: requeueing"
    elif [[ ! -e $stop_file ]]; then
        time_is_up=true
        log "time limit is near: asking megarl to save and stop"
        touch -d @1 "$stop_file"
    fi
}
trap near_time_limit USR1
terminated=false
trap 'terminated=true' TERM HUP USR2 XCPU # if this script ended, Slurm would kill the tasks while they save
trap 'rm -f "$ended" "$ended"[.-]*; remove_own_stop; [[ -z ${watcher:-} ]] || kill "$watcher" 2>/dev/null || true' EXIT

export SPARE_NODES=${SPARE_NODES:-0}
if ! [[ $SPARE_NODES =~ ^(0|[1-9][0-9]*)$ ]] || ((SPARE_NODES >= SLURM_JOB_NUM_NODES)); then
    fail "SPARE_NODES=$SPARE_NODES is not a number below the job's $SLURM_JOB_NUM_NODES nodes"
fi
# launch/slurm_ray.sbatch keeps the other nodes for engines.
export NNODES=${LEARNER_NODES:-$((SLURM_JOB_NUM_NODES - SPARE_NODES))}
tasks=$((NNODES + SPARE_NODES))
if [[ -z ${MASTER_ADDR:-} ]]; then
    hosts=$(scontrol show hostnames "$SLURM_JOB_NODELIST")
    MASTER_ADDR=${hosts%%$'\n'*}
fi
export MASTER_ADDR MASTER_PORT=${MASTER_PORT:-$((15000 + SLURM_JOB_ID % 15000))}
unset NODE_RANK # each task takes its own from SLURM_NODEID
end=$(job_word EndTime)
[[ ! $end =~ ^[0-9]+$ ]] || export SLURM_JOB_END_TIME=$end # Slurm sets it only since 23.02
# Without --cpus-per-task, a task gets one core of its node. Nodes may have different numbers, such as 128(x2),96.
cpus=$(sed 's/([^)]*)//g; y/,/\n/' <<<"$SLURM_JOB_CPUS_PER_NODE" | sort -n | head -n 1)
log "job $job, start $((${SLURM_RESTART_COUNT:-0} + 1)), $NNODES nodes x ${NPROC_PER_NODE:-all GPUs as} ranks in $run_dir"
! declare -F before_start >/dev/null || before_start # of a script that sources this one

# With --no-kill, some Slurm releases keep a job running after they have lost its first node, and this script with it.
# So two other nodes watch for that.
# shellcheck disable=SC2317,SC2329  # runs there
requeue_without() {
    while sleep 20; do
        nodes=$(job_word NodeList)
        [[ -z $nodes ]] || ! is_running || ! nodes=$(scontrol show hostnames "$nodes") || grep -qxF "$1" <<<"$nodes" ||
            scontrol requeue "$job"
    done
}
if ((SLURM_JOB_NUM_NODES > 1)) && [[ ${SLURMD_NODENAME:-} ]]; then
    watchers=$((SLURM_JOB_NUM_NODES > 2 ? 2 : 1))
    watch="$(declare -f job_field job_word is_running requeue_without); job=$job; requeue_without $SLURMD_NODENAME"
    (
        sleep 5 # the job's own step gets its resources first
        exec srun --job-name=watch --overlap --relative=1 --nodes=$watchers --ntasks=$watchers --no-kill \
            --kill-on-bad-exit=0 --wait=0 bash -c "$watch"
    ) &>/dev/null &
    watcher=$!
fi

# A container may start in another folder, so each task changes to this one. The first node's status is the job's:
# srun's would also count a lost node that a spare has replaced.
# A task that can't see this script's file would train into a folder that ends with its container.
[[ $command == rehearse ]] || : >"$ended-begun"
# shellcheck disable=SC2016  # expanded by the task
task='for ((left = ${SLURM_NODEID:-0} ? 15 : 0; ; left--)); do # NFS may hide it from other nodes for a minute
    ls "${2%/*}" &>/dev/null; [[ ! -e $2-begun ]] || break
    ((left)) || { echo "slurm.sbatch: $HOSTNAME lacks the run folder ${2%/*}; mount it there" >&2; exit 2; }
    sleep 5
done
file=$2; ((${SLURM_NODEID:-0} == 0)) && : >"$file" || file+=.${SLURM_NODEID:-0}
cd "$1" || exit; trap : TERM HUP USR1 USR2 XCPU; "${@:3}"; echo $? >"$file"'
# shellcheck disable=SC2016
[[ $command != rehearse ]] || task='cd "$1" && exec "${@:3}"'
# This script may have more GPUs than its tasks, which get their number from Slurm.
# shellcheck disable=SC2086  # SRUN_OPTIONS is a list of words
env -u SLURM_GPUS_ON_NODE srun --relative=0 --nodes="$tasks" --ntasks="$tasks" --cpus-per-task="$cpus" --cpu-bind=none \
    --no-kill --kill-on-bad-exit=0 --wait=0 \
    ${SRUN_OPTIONS:-} bash -c "$task" megarl "$PWD" "$ended" "$root/launch/torchrun.sh" "${arguments[@]}" &
srun=$!
# srun would wait for ever for a frozen node, and the first node for one whose task has ended.
lacks_nodes() { [[ $command =~ ^(train|sft|dpo)$ ]] && (($(cat "$ended".* 2>/dev/null | wc -l) > SPARE_NODES)); }
looks=0 give_up=
while kill -0 "$srun" 2>/dev/null; do
    sleep 0.5 || true
    if [[ -z $give_up ]] && ((++looks % 20 == 0)) && { [[ -s $ended ]] || lacks_nodes; }; then
        give_up=$((SECONDS + 120))
    fi
    ((SECONDS < ${give_up:-SECONDS + 1})) || kill -KILL "$srun" 2>/dev/null || true
    if $terminated && is_running; then # sent to this script alone
        terminated=false
        scancel --signal=TERM "$job" 2>/dev/null || true
    fi
done
wait "$srun" && status=0 || status=$?

[[ $command != rehearse ]] || exit "$status"
remove_own_stop
ls "$run_dir" >/dev/null || true # makes NFS show another node's new file
unavailable=69 # the run can continue, but not on these nodes
[[ ! -e $ended ]] || status=$(<"$ended")
if [[ $command =~ ^(train|sft|dpo)$ && ${status:-137} =~ ^(69|13[2-9])$ ]]; then # also if its launcher was killed
    grep -qsx 2 "$ended".* && status=2 || status=$unavailable                 # 2: a user's error on another node
fi
status=${status:-1}
((status != 2)) || ! declare -F has_lost_nodes >/dev/null || ! has_lost_nodes || status=$unavailable
if ((status == 75 || status == 130 || status == 143)) || { ((status == 0)) && $time_is_up; }; then
    [[ -e $stop_file ]] || requeue "saved; requeueing"
    exit 0
fi
if ((status == unavailable)) && [[ ! -e $stop_file ]]; then
    progress="$job $(cat "$run_dir/checkpoints/LATEST" 2>/dev/null || true)"
    # If the run folder is failing, all of the job's requeues count.
    requeues=$(echo "$progress" >>"$run_dir/.requeues" && grep -cxF "$progress" "$run_dir/.requeues") ||
        requeues=$((${SLURM_RESTART_COUNT:-0} + 1))
    if ((requeues <= 3)); then
        requeue "the run can't continue on these nodes; requeueing"
    else
        log "not requeued: three requeues made no new checkpoint"
    fi
fi
exit "$status"
