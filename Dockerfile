# megarl on NVIDIA GPUs; docs/install.md says how to run the image.
#   docker build -t megarl .
#   docker build -t megarl --build-arg APEX=COMMIT .     also compiles Apex at this commit or tag of NVIDIA/apex
#
# The base has no cuDNN: torch brings its own, which Transformer Engine uses too.
FROM nvidia/cuda:13.0.2-devel-ubuntu24.04

# Without libibverbs and its providers, NCCL falls back from InfiniBand or RoCE to TCP and prints no warning.
# The code reward runs programs in bubblewrap.
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ python3-venv bubblewrap \
        libibverbs1 ibverbs-providers ibverbs-utils librdmacm1t64 \
    && rm -rf /var/lib/apt/lists/*
# Ubuntu 24.04 has no Python 3.14; uv's has its headers.
RUN python3 -m venv /opt/uv && /opt/uv/bin/pip install --no-cache-dir uv \
    && UV_PYTHON_INSTALL_DIR=/opt/python /opt/uv/bin/uv venv --seed --python 3.14 /opt/venv
# VIRTUAL_ENV outranks the submitter's, which pyxis passes in, and the .venv of a mounted checkout.
ENV PATH=/opt/venv/bin:$PATH VIRTUAL_ENV=/opt/venv
WORKDIR /megarl

# Compiler processes of the two builds below.
ARG MAX_JOBS=4

# The locked wheels, FlashInfer's kernels and Transformer Engine's extension, in a layer that outlives edits of megarl.
COPY requirements-gpu.lock .
COPY tools/install_gpu.py tools/
RUN PIP_NO_CACHE_DIR=1 python tools/install_gpu.py --transformer-engine --dependencies-only

ARG APEX=""
ARG TORCH_CUDA_ARCH_LIST="8.0;9.0;10.0"
RUN if [ -n "$APEX" ]; then \
        APEX_CPP_EXT=1 APEX_CUDA_EXT=1 pip install --no-cache-dir --no-deps --no-build-isolation \
            "https://github.com/NVIDIA/apex/archive/$APEX.tar.gz"; \
    fi

COPY pyproject.toml README.md LICENSE ./
COPY megarl megarl
COPY configs configs
COPY launch launch
COPY tools tools
RUN PIP_NO_CACHE_DIR=1 python tools/install_gpu.py --no-flashinfer-kernels
