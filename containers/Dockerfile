# Izar's image: the controller, the agent and the command line. See docs/containers.md.
#
#     docker build -f containers/Dockerfile --target cpu -t izar:cpu .
#     docker build -f containers/Dockerfile --target cuda -t izar:cuda .
#
# In a checkout, this compiles the programs. If the context has them in bin/, as an unpacked release does, it takes
# those; BUILDER can then be any image, such as BASE.

# Debian or a derivative, with a C library at least as new as BUILDER's.
ARG BASE=debian:bookworm-slim
ARG BUILDER=rust:1.100-bookworm

FROM ${BASE} AS runtime
# tini reaps orphaned workers, the certificates are for backup stores, and izar-container uses the rest.
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates curl jq socat tini \
    && rm -rf /var/lib/apt/lists/*
# With `--build-arg LIBREOFFICE=yes`, knowledge bases also take .doc, .ppt, .rtf and WPS files.
ARG LIBREOFFICE=no
RUN if [ "$LIBREOFFICE" = yes ]; then apt-get update \
    && apt-get install -y --no-install-recommends fonts-dejavu-core \
        libreoffice-writer libreoffice-calc libreoffice-impress libreoffice-math \
    && rm -rf /var/lib/apt/lists/*; fi
# A new volume takes the owner of its folder here. The configuration is written at every start, so it is in /tmp.
RUN useradd --uid 10001 --user-group --home-dir /var/lib/izar --shell /usr/sbin/nologin izar \
    && install -d /etc/izar /etc/izar/controller.d /etc/izar/agent.d /secrets \
    && install -d -o izar -g izar -m 0700 /var/lib/izar /run/izar /etc/izar/secrets \
        /secrets/ca /secrets/controllers /secrets/agents \
    && ln -s /tmp/controller.toml /tmp/agent.toml /etc/izar/
# `credential:NAME` in the configuration is a file in this folder. Its group may read it, as Kubernetes requires.
ENV CREDENTIALS_DIRECTORY=/etc/izar/secrets
COPY containers/izar-container /usr/local/bin/
USER 10001:10001
EXPOSE 8443/tcp 7443/udp 7443/tcp 7444/udp
ENTRYPOINT ["tini", "--", "izar-container"]

FROM ${BUILDER} AS cpu-programs
WORKDIR /src
COPY . .
RUN containers/compile

FROM runtime AS cpu
COPY --from=cpu-programs /src/bin/ /usr/local/bin/
COPY --from=cpu-programs /src/share/izar/ /usr/local/share/izar/

FROM ${BUILDER} AS cuda-programs
WORKDIR /src
COPY . .
RUN containers/compile --features izar-agent/cuda

# The agent compiles its kernels when a worker starts, so it needs NVRTC and the headers (docs/gpu-setup.md).
FROM ${BASE} AS cuda-libraries
# 12.9 needs driver 575, and 12.8 needs 570. 12.2 works from 535 on, but not with Blackwell.
ARG CUDA=12.9
COPY ansible/roles/gpu/files/ /pins/
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates python3-pip \
    && pip download --no-cache-dir -r "/pins/cuda-$CUDA.txt" -d /wheels \
    && python3 /pins/wheels.py unpack /opt/cuda /wheels/*.whl \
    && rm -r /wheels

# NVIDIA's container toolkit adds the driver and NVML when the container starts.
FROM runtime AS cuda
COPY --from=cuda-libraries /opt/cuda/ /opt/cuda/
COPY --from=cuda-programs /src/bin/ /usr/local/bin/
COPY --from=cuda-programs /src/share/izar/ /usr/local/share/izar/
ENV CUDA_PATH=/opt/cuda \
    LD_LIBRARY_PATH=/opt/cuda/lib \
    NVIDIA_DRIVER_CAPABILITIES=compute,utility

# The default target.
FROM cpu
