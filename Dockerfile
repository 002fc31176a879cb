# The images of docker-compose.yml, one target each. Build arguments:
#   BASE_IMAGE       a Debian 13; also one that you have made yourself (docs/docker.md)
#   BUILD_IMAGE      where the program is built, with Rust; not used with RELEASE_TARBALL or BINARY
#   RELEASE_TARBALL  a release, as a URL or a path below docker/
#   RELEASE_SHA256   its checksum; the default is the entry in the file SHA256SUMS next to it
#   BINARY           a program that is built already, as a path below docker/
#   GRAFANA_IMAGE    Grafana's own image
ARG BASE_IMAGE=debian:trixie-slim
ARG BUILD_IMAGE=rust:1-slim-trixie
ARG GRAFANA_IMAGE=grafana/grafana:12.0.2
ARG RELEASE_TARBALL=
ARG RELEASE_SHA256=
ARG BINARY=
ARG PREBUILT=${RELEASE_TARBALL}${BINARY}
ARG PREBUILT_STAGE=${PREBUILT:+base}

# One user for all: it owns the volumes, and no process is root.
FROM ${BASE_IMAGE} AS base
ENV DEBIAN_FRONTEND=noninteractive LANG=C.UTF-8
RUN groupadd --system --gid 999 postgres \
 && useradd --system --uid 999 --gid 999 --home-dir /var/lib/postgresql --create-home --shell /bin/bash postgres \
 && apt-get update \
 && apt-get install -y --no-install-recommends ca-certificates iputils-ping postgresql-client-17 \
 && rm -rf /var/lib/apt/lists/*

# Managers need the server's binaries too, to recover backups and copies of other nodes. Java clients send the time zone
# names of tzdata-legacy when they connect.
FROM base AS server
RUN mkdir -p /etc/postgresql-common/createcluster.d \
 && echo 'create_main_cluster = false' >/etc/postgresql-common/createcluster.d/none.conf \
 && apt-get update \
 && apt-get install -y --no-install-recommends \
      postgresql-17 postgresql-17-pgvector postgresql-17-pglogical postgresql-contrib-17- tzdata-legacy \
 && rm -rf /var/lib/apt/lists/* \
 && install -d -o postgres -g postgres -m 0700 /var/lib/postgresql/data /run/synapsedb /app/data/backups \
 && install -d -o postgres -g postgres /var/run/postgresql

FROM server AS postgres
ENV PATH=/usr/lib/postgresql/17/bin:$PATH PGDATA=/var/lib/postgresql/data PGUSER=synapsedb PGDATABASE=synapsedb
COPY docker/postgres.sh docker/tls.sh /usr/local/bin/
USER postgres
WORKDIR /var/lib/postgresql
STOPSIGNAL SIGINT
EXPOSE 5432
ENTRYPOINT ["postgres.sh"]

FROM base AS haproxy
RUN apt-get update \
 && apt-get install -y --no-install-recommends haproxy \
 && rm -rf /var/lib/apt/lists/*
USER postgres
STOPSIGNAL SIGUSR1
EXPOSE 5001 5002 8404
ENTRYPOINT ["haproxy", "-W", "-db", "-f", "/etc/synapsedb/haproxy_config.cfg"]

FROM base AS prometheus
RUN apt-get update \
 && apt-get install -y --no-install-recommends prometheus \
 && rm -rf /var/lib/apt/lists/* \
 && install -d -o postgres -g postgres /prometheus /ca
COPY docker/prometheus.sh docker/tls.sh /usr/local/bin/
USER postgres
WORKDIR /prometheus
EXPOSE 9090
ENTRYPOINT ["prometheus.sh"]

FROM ${PREBUILT_STAGE:-$BUILD_IMAGE} AS binary
ARG RELEASE_TARBALL
ARG RELEASE_SHA256
ARG BINARY
WORKDIR /build
COPY . .
RUN if [ -n "$RELEASE_TARBALL" ]; then \
      case $RELEASE_TARBALL in \
        *://*) apt-get update && apt-get install -y --no-install-recommends curl ;; \
        *) (cd docker && [ -f "$RELEASE_TARBALL" ]) || { \
          echo "error: could not find $RELEASE_TARBALL in the build context. Copy the tarball and SHA256SUMS to docker/," \
            "and set RELEASE_TARBALL to the file's name, or use ./start.sh --docker --release FILE." >&2; exit 1; } ;; \
      esac \
      && cd docker && ../scripts/fetch-release.sh "$RELEASE_TARBALL" /out/synapsedb "$RELEASE_SHA256"; \
    elif [ -n "$BINARY" ]; then install -D "docker/$BINARY" /out/synapsedb; else \
      apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev make pkg-config libclang-dev \
      && cargo build --profile dist --locked --package synapsedb && install -D target/dist/synapsedb /out/synapsedb; \
    fi

FROM server AS manager
COPY --from=binary /out/synapsedb /usr/local/bin/
COPY docker/synapsedb.sh /usr/local/sbin/synapsedb
COPY docker/manager.sh docker/init.sh docker/ready.sh docker/server.sh docker/tls.sh docker/token.sh /usr/local/bin/
# A new volume takes over owner and mode of the folder that it is mounted on.
RUN for number in $(seq 16); do \
      install -d -o postgres -g postgres -m 0711 /var/lib/synapsedb /ca "/nodes/$number" "/servers/$number"; \
    done
USER postgres
WORKDIR /var/lib/synapsedb
EXPOSE 5001 5002 7401 8080-8083 8404
ENTRYPOINT ["manager.sh"]

# Agent and server in one container. The scripts of the Helm chart need curl and jq.
FROM postgres AS node
USER root
RUN apt-get update \
 && apt-get install -y --no-install-recommends curl jq \
 && rm -rf /var/lib/apt/lists/* \
 && install -d -o postgres -g postgres -m 0711 /var/lib/synapsedb
COPY --from=binary /out/synapsedb /usr/local/bin/
COPY docker/synapsedb.sh /usr/local/sbin/synapsedb
COPY docker/node.sh docker/ready.sh /usr/local/bin/
COPY docker/kubernetes /usr/local/lib/synapsedb/kubernetes
USER postgres
STOPSIGNAL SIGTERM
EXPOSE 5001 5002 7401 8080-8083 8404
ENTRYPOINT ["node.sh"]

FROM ${GRAFANA_IMAGE} AS grafana
COPY monitoring/grafana /etc/grafana/provisioning
