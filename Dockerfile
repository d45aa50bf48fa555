# The image for `diloco launch --kubernetes IMAGE --run-as 1000`. docs/guides/clusters.md shows how to add your script.
# CUDA comes with torch from pip, and the driver from the node. The compiler stays, because torch.compile needs one.
# NCCL loads libibverbs and its providers at run time, and without them it silently uses TCP in place of InfiniBand.
FROM debian:12-slim

RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates g++ python3-dev python3-venv \
    libzmq3-dev libfmt-dev nlohmann-json3-dev libxxhash-dev libzstd-dev libcli11-dev libevent-dev \
    libibverbs1 ibverbs-providers ibverbs-utils openssh-client \
    && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 1000 --create-home diloco && install -d -o diloco -g diloco /opt/venv /app
# Kubernetes can tell only from a number that the user is not root.
USER 1000
ENV PATH=/opt/venv/bin:$PATH PIP_NO_CACHE_DIR=1

# Later versions have not been tested.
ARG TORCH="torch<2.17"
RUN python3 -m venv /opt/venv && pip install "$TORCH" && pip install 'cuda-toolkit[nvcc,crt,nvvm,cccl]'
COPY --chown=1000:1000 . /home/diloco/source
RUN cd /home/diloco/source && CMAKE_ARGS=-DDILOCO_USE_CUDA=ON pip install . && cp -r examples /app/ && rm -rf build

# Some clusters mount the driver's libraries there.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 NVIDIA_DRIVER_CAPABILITIES=compute,utility
WORKDIR /app
RUN diloco --version
