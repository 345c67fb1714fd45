#!/usr/bin/env bash
# Start this node's share of a megarl job with torchrun, and restart it after a crash, a hang or a lost node.
#
#   launch/torchrun.sh train configs/x.yaml key=value ...                               one node
#   NNODES=2 NODE_RANK=0 MASTER_ADDR=host0 launch/torchrun.sh train configs/x.yaml ...  on host0
#   NNODES=2 NODE_RANK=1 MASTER_ADDR=host0 launch/torchrun.sh train configs/x.yaml ...  on the second node
#
# Arguments are megarl's own. Run the same command on every node; NODE_RANK decides the order of ranks. Environment
# variables, with their defaults in brackets:
#   NNODES          number of nodes (1)
#   NODE_RANK       this node's number, 0 to NNODES-1 (Slurm's SLURM_NODEID if it is set)
#   MASTER_ADDR     name or address of node 0; needed when NNODES > 1
#   MASTER_PORT     a port that is free on node 0 (29500); a single node finds a free port by itself
#   NPROC_PER_NODE  ranks on each node (its GPUs; 1 without GPUs)
#   SPARE_NODES     further nodes that wait to replace a lost one; their NODE_RANK counts on from NNODES (0)
#   MAX_RESTARTS    restarts in a row without progress; 0 turns restarts off (3)
#   JOIN_SECONDS    how long a restart waits for NNODES healthy nodes (180)
#   HEALTH_CHECK    a shell command that must succeed on a node before it takes part in a restart (none)
set -euo pipefail
export PYTHONUTF8=1  # models' files and those of torch are UTF-8, whatever the node's locale is

fail() {
    echo "torchrun.sh: $*" >&2 || true
    exit 2
}
check_number() { # arguments: variable, smallest, largest
    if ! [[ ${!1} =~ ^(0|[1-9][0-9]{0,8})$ ]] || ((${!1} < $2 || ${!1} > $3)); then
        fail "$1=${!1} is not a number from $2 to $3"
    fi
}

case "${1-}" in
    -h | --help)
        sed -n '2,/^set/{s/^# \{0,1\}//;/^set/!p;}' "${BASH_SOURCE[0]}"
        exit 0
        ;;
    "") fail "no command; try: launch/torchrun.sh train configs/quickstart.yaml (or --help)" ;;
esac

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
[[ ! -x ${CONDA_PREFIX:-}/bin/torchrun ]] || environment=$CONDA_PREFIX
python=${VIRTUAL_ENV:-${environment:-$root/.venv}}/bin/python
[[ -x $python ]] || python=$(command -v python) || fail "no .venv/bin/python here and no python on PATH; run 'make env'"
if [[ ${SRUN_OPTIONS:-} == *--container* || ${APPTAINER_CONTAINER:-} ]]; then # it has the submitter's variables
    has_libraries='from importlib.util import find_spec; exit(not (find_spec("vllm") and find_spec("megatron")))'
    while read -r candidate; do
        [[ $candidate != "$root"/* && ${candidate%/bin/*} != "${MEGARL_SUBMITTERS_ENVIRONMENT:-}" ]] || continue
        if "$candidate" -c "$has_libraries"; then
            python=$candidate
            break
        fi
    done < <(type -aP python python3)
fi
export PYTHONSAFEPATH=1                            # a file such as queue.py here must not replace a library
export PYTHONPATH=$root${PYTHONPATH:+:$PYTHONPATH} # finds megarl, installed or not
if [[ ! $1 =~ ^(train|sft|dpo|rehearse)$ ]]; then # other commands have no ranks: one process, on the first node
    ((${NODE_RANK:-${SLURM_NODEID:-0}} > 0)) || exec "$python" -m megarl.cli "$@"
    exit 0
fi

NNODES=${NNODES:-1} SPARE_NODES=${SPARE_NODES:-0} MAX_RESTARTS=${MAX_RESTARTS:-3} JOIN_SECONDS=${JOIN_SECONDS:-180}
check_number NNODES 1 100000
check_number SPARE_NODES 0 100000
check_number MAX_RESTARTS 0 100000
check_number JOIN_SECONDS 1 1000000
bash -n -c "${HEALTH_CHECK:-}" 2>/dev/null || fail "HEALTH_CHECK has a syntax error; correct the command"
[[ $1 != rehearse ]] || MAX_RESTARTS=0 # its failure is its result

rendezvous=()
if ((NNODES + SPARE_NODES > 1)); then
    last=$((NNODES + SPARE_NODES - 1))
    NODE_RANK=${NODE_RANK:-${SLURM_NODEID:-}}
    MASTER_PORT=${MASTER_PORT:-29500}
    [[ -n ${MASTER_ADDR:-} ]] || fail "NNODES=$NNODES needs MASTER_ADDR, the name or address of node 0"
    [[ -n $NODE_RANK ]] || fail "NNODES=$NNODES needs NODE_RANK, this node's number from 0 to $last"
    check_number NODE_RANK 0 $last
    check_number MASTER_PORT 1 65535
    for ((waited = 0; ; waited += 5)); do # Kubernetes knows a pod's name once it has started
        getent ahosts "$MASTER_ADDR" >/dev/null && break
        ((waited < 300)) || fail "MASTER_ADDR=$MASTER_ADDR is not a host this node can find"
        ((waited > 0)) || echo "torchrun.sh: waiting up to 5 minutes for MASTER_ADDR=$MASTER_ADDR to resolve" >&2 || true
        sleep 5
    done
    if ((NODE_RANK == 0)); then
        "$python" -c "import socket; socket.create_server(('', $MASTER_PORT))" 2>/dev/null ||
            fail "MASTER_PORT=$MASTER_PORT can't be opened on this node (taken?); set another on every node"
    fi
    # Global ranks follow NODE_RANK, so rank 0 is on the node named by MASTER_ADDR.
    rendezvous=(--node-rank="$NODE_RANK" --master-addr="$MASTER_ADDR" --master-port="$MASTER_PORT")
fi
read -r gpus cores < <("$python" -c '
from megarl.runtime.machine import usable_gpus
from megarl.runtime.cgroups import cores
print(usable_gpus(), cores())')
NPROC_PER_NODE=${NPROC_PER_NODE:-$((gpus > 0 ? gpus : 1))}
check_number NPROC_PER_NODE 1 1000

# The GPUs that Slurm or Kubernetes has given this task, without those that the user has hidden. Of MIG slices, a
# process can use only one.
listed() { tr , '\n' <<<"$1" | grep -c '^[0-9]\|^GPU-' || true; }
allocated=0
[[ ! ${SLURM_GPUS_ON_NODE:-} =~ ^[0-9]+$ ]] || allocated=$SLURM_GPUS_ON_NODE
[[ ! ${KUBERNETES_SERVICE_HOST:-} ]] || allocated=$(listed "${NVIDIA_VISIBLE_DEVICES:-}")
if [[ -v CUDA_VISIBLE_DEVICES ]] && (($(listed "$CUDA_VISIBLE_DEVICES") < allocated)); then
    allocated=$(listed "$CUDA_VISIBLE_DEVICES")
fi

threads=$((cores / NPROC_PER_NODE)) # without GPUs, more than one thread per rank would compete for cores
export OMP_NUM_THREADS=${OMP_NUM_THREADS:-$((gpus > 0 && threads > 1 ? threads : 1))}
exec "$python" -m megarl.run.supervisor --nnodes="$NNODES" --nproc-per-node="$NPROC_PER_NODE" --gpus="$gpus" \
    --allocated-gpus="$allocated" --spares="$SPARE_NODES" \
    --max-restarts="$MAX_RESTARTS" --join-seconds="$JOIN_SECONDS" --health-check="${HEALTH_CHECK:-}" \
    "${rendezvous[@]}" "$@"
