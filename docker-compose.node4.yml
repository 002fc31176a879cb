# A fourth node for the cluster of docker-compose.yml, added while that runs:
#   docker-compose -f docker-compose.yml -f docker-compose.node4.yml up -d
# Agent and server run in one container. To take it out: docker exec synapsedb-manager1 synapsedb node part 4
version: "3.8"

x-build: &build
  context: .
  args:
    BASE_IMAGE: ${BASE_IMAGE:-debian:trixie-slim}
    BUILD_IMAGE: ${BUILD_IMAGE:-rust:1-slim-trixie}
    BINARY: ${BINARY:-}
    RELEASE_TARBALL: ${RELEASE_TARBALL:-}
    RELEASE_SHA256: ${RELEASE_SHA256:-}
    GRAFANA_IMAGE: ${GRAFANA_IMAGE:-grafana/grafana:12.0.2}

services:
  # Makes the token, where the cluster's authority is, and ends.
  node4-token:
    image: synapsedb-node4-token
    build: {<<: *build, target: manager}
    container_name: synapsedb-node4-token
    restart: "no"
    init: true
    security_opt: ["no-new-privileges:true"]
    cap_drop: [ALL]
    networks: [synapsedb_network]
    entrypoint: [token.sh, node4]
    environment: {SYNAPSEDB_DATA: /var/lib/synapsedb}
    volumes: [cluster:/var/lib/synapsedb, node4_token:/run/synapsedb]
    depends_on: [cluster-init]

  node4:
    image: synapsedb-node
    build: {<<: *build, target: node}
    container_name: synapsedb-node4
    restart: unless-stopped
    init: true
    security_opt: ["no-new-privileges:true"]
    cap_drop: [ALL]
    networks: [synapsedb_network]
    shm_size: 256m
    stop_grace_period: 90s
    environment:
      SYNAPSEDB_DATA: /var/lib/synapsedb
      SYNAPSEDB_MODE: ${SYNAPSEDB_MODE:-development}
      SYNAPSEDB_TLS: ${SYNAPSEDB_TLS:-optional}
      SYNAPSEDB_ROUTER__PROXY_PROTOCOL_FROM: '["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"]'
    healthcheck:
      test: [CMD, ready.sh]
      interval: 5s
      start_period: 300s
    ports: ["127.0.0.1:5435:5432", "127.0.0.1:8092-8095:8080-8083"]
    volumes: [node4_data:/var/lib/synapsedb, node4_token:/run/synapsedb, backups:/app/data/backups]
    depends_on: [node4-token]

volumes:
  node4_data: {name: synapsedb.com_node4_data}
  node4_token: {name: synapsedb.com_node4_token}
