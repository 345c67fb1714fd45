#!/usr/bin/env bash
# Like launch/slurm.sbatch, but with the engines on separate nodes, in a Ray cluster that lives as long as the job.
#
#   sbatch --nodes=3 --gpus-per-node=8 --time=24:00:00 launch/slurm_ray.sbatch train configs/x.yaml ...
#
# The first nodes train, any spares follow, and the others generate. Variables, besides those of launch/slurm.sbatch:
#   LEARNER_NODES   number of nodes that train (1)
#   RAY_PORT        the cluster's port on the first node (30000-32699, from the job id)
# Ray runs outside any container that SRUN_OPTIONS names, so use the same environment without a container.
# Like launch/slurm.sbatch, this takes whole nodes with all their memory.
#SBATCH --job-name=megarl
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive
#SBATCH --mem=0
#SBATCH --signal=B:USR1@300
#SBATCH --requeue
#SBATCH --no-kill
#SBATCH --open-mode=append
#SBATCH --output=%x-%j.out
# shellcheck disable=SC2154,SC2317  # launch/slurm.sbatch calls before_start, and sets the variables that it reads
set -euo pipefail

refuse() {
    echo "slurm_ray.sbatch: $*" >&2 || true
    exit 2
}
[[ -n ${SLURM_JOB_ID:-} ]] || refuse "submit it with sbatch"
export LEARNER_NODES=${LEARNER_NODES:-1}
first_engine=$((LEARNER_NODES + ${SPARE_NODES:-0}))
engine_nodes=$((SLURM_JOB_NUM_NODES - first_engine))
((engine_nodes > 0)) || refuse "$SLURM_JOB_NUM_NODES nodes, of which $first_engine train, leave none to the engines"

# Slurm runs a copy of this file.
submitted=$(scontrol show job "$SLURM_JOB_ID" | sed -n 's,^ *Command=\(.*\)/launch/slurm.*,\1,p' | tail -n 1) || true
for root in "$(dirname "${BASH_SOURCE[0]}")/.." "$submitted" "$PWD" "${SLURM_SUBMIT_DIR:-}" ""; do
    [[ -z $root || ! -f $root/launch/slurm.sbatch ]] || break
done
[[ -n $root ]] || refuse "no launch/slurm.sbatch beside this script or in $PWD; submit it from the checkout"

ray_start=(ray start --block --object-store-memory=100000000 --disable-usage-stats) # the object store stays empty
start_on() { # arguments: first node, number of nodes, command
    srun --overlap --relative="$1" --nodes="$2" --ntasks="$2" --cpus-per-task="$cpus" --cpu-bind=none \
        --no-kill --kill-on-bad-exit=0 --wait=0 "${@:3}" >/dev/null &
}
wait_for() {
    until "$@" 2>/dev/null; do
        ! $terminated || exit 143
        ((SECONDS < 600)) || refuse "there is no Ray cluster with $engine_nodes nodes for engines after 10 minutes"
        sleep 1 || true
    done
}
before_start() {
    [[ ! -x ${CONDA_PREFIX:-}/bin/ray ]] || environment=$CONDA_PREFIX
    PATH=${VIRTUAL_ENV:-${environment:-$root/.venv}}/bin:$PATH
    command -v ray >/dev/null || refuse "needs ray: pip install ray"
    local port=${RAY_PORT:-$((30000 + SLURM_JOB_ID % 2700))}
    export RAY_ADDRESS=$MASTER_ADDR:$port RAY_AUTH_MODE=token # else anyone who reaches the port could run anything
    RAY_AUTH_TOKEN=$(python -c 'import secrets; print(secrets.token_hex(32))')
    export RAY_AUTH_TOKEN
    export RAY_TMPDIR=${RAY_TMPDIR:-/tmp/ray-$(id -un)} # short; /tmp/ray may hold another user's files
    # Even with usage stats off, the head sends one report, and asks the clouds' metadata addresses unless it finds
    # ~/ray_bootstrap_config.yaml. It runs no worker, so it can have a home of its own.
    local home=$RAY_TMPDIR/head-home
    mkdir -p "$home"
    echo '{}' >"$home/ray_bootstrap_config.yaml"
    start_on 0 1 env HOME="$home" PYTHONUSERBASE="${PYTHONUSERBASE:-$HOME/.local}" RAY_USAGE_STATS_REPORT_URL=off \
        "${ray_start[@]}" --head --port="$port" --num-cpus=0 --num-gpus=0 --include-dashboard=false
    wait_for bash -c ": >/dev/tcp/$MASTER_ADDR/$port"
    start_on "$first_engine" "$engine_nodes" "${ray_start[@]}" --address="$RAY_ADDRESS"
    wait_for has_all_nodes
}
has_all_nodes() {
    timeout 60 python -c '
import ray, sys
ray.init("auto", log_to_driver=False)
sys.exit(sum(node["Alive"] for node in ray.nodes()) <= int(sys.argv[1]))' "$engine_nodes"
}
has_lost_nodes() { ! has_all_nodes 2>/dev/null; } # then megarl's refusal to restart is not the user's error

# shellcheck disable=SC1091  # checked separately
source "$root/launch/slurm.sbatch" "$@" rollout.placement=ray
