# A cluster of three nodes in containers, with HAProxy in front, Prometheus and Grafana (docs/docker.md).
#   docker-compose up -d && docker-compose logs -f cluster-init
# Everything is published on this machine only. SYNAPSEDB_MODE=development is for trying: the password is `synapsedb`, and
# whoever reaches the HTTP ports may do everything. In production set SYNAPSEDB_MODE=production and POSTGRES_PASSWORD.
# SYNAPSEDB_TLS=required rejects unencrypted connections to the endpoints, the servers and the HTTP API.
version: "3.8"

# Every service has its own image tag, because concurrent builds of one tag can fail. The images share their layers.
x-build: &build
  context: .
  args:
    BASE_IMAGE: ${BASE_IMAGE:-debian:trixie-slim}
    BUILD_IMAGE: ${BUILD_IMAGE:-rust:1-slim-trixie}
    BINARY: ${BINARY:-}
    RELEASE_TARBALL: ${RELEASE_TARBALL:-}
    RELEASE_SHA256: ${RELEASE_SHA256:-}
    GRAFANA_IMAGE: ${GRAFANA_IMAGE:-grafana/grafana:12.0.2}

x-common: &common
  restart: unless-stopped
  init: true
  security_opt: ["no-new-privileges:true"]
  cap_drop: [ALL]
  networks: [synapsedb_network]
  logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}

x-postgres: &postgres
  <<: *common
  build: {<<: *build, target: postgres}
  shm_size: 256m
  environment:
    SYNAPSEDB_TLS: ${SYNAPSEDB_TLS:-optional}
  stop_grace_period: 60s
  healthcheck:
    test: [CMD, pg_isready, -q, -U, synapsedb]
    interval: 5s
    start_period: 60s

x-manager: &manager
  <<: *common
  build: {<<: *build, target: manager}
  stop_grace_period: 60s
  environment:
    SYNAPSEDB_DATA: /var/lib/synapsedb
    SYNAPSEDB_MODE: ${SYNAPSEDB_MODE:-development}
    SYNAPSEDB_TLS: ${SYNAPSEDB_TLS:-optional}
    # For restarts, reseeds and restores.
    SYNAPSEDB_OPERATIONS__STOP_COMMAND: server.sh stop
    SYNAPSEDB_OPERATIONS__START_COMMAND: server.sh start
    SYNAPSEDB_OPERATIONS__DATA_DIR: /var/lib/postgresql/data
    # For sessions that outlast a password change.
    SYNAPSEDB_POSTGRES__TRUSTED_SOCKET: /run/server/.s.PGSQL.5432
    # HAProxy says who its clients are.
    SYNAPSEDB_ROUTER__PROXY_PROTOCOL_FROM: '["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16"]'
  healthcheck:
    test: [CMD, ready.sh]
    interval: 5s
    start_period: 120s

services:
  postgres1:
    <<: *postgres
    image: synapsedb-postgres1
    container_name: synapsedb-postgres1
    ports: ["127.0.0.1:5432:5432"]
    volumes:
      - postgres1_data:/var/lib/postgresql/data
      - postgres1_secrets:/run/synapsedb:ro
      - postgres1_socket:/run/postgresql
      - ./config/pg_config.conf:/etc/synapsedb/pg_config.conf:ro
  postgres2:
    <<: *postgres
    image: synapsedb-postgres2
    container_name: synapsedb-postgres2
    ports: ["127.0.0.1:5433:5432"]
    volumes:
      - postgres2_data:/var/lib/postgresql/data
      - postgres2_secrets:/run/synapsedb:ro
      - postgres2_socket:/run/postgresql
      - ./config/pg_config.conf:/etc/synapsedb/pg_config.conf:ro
  postgres3:
    <<: *postgres
    image: synapsedb-postgres3
    container_name: synapsedb-postgres3
    ports: ["127.0.0.1:5434:5432"]
    volumes:
      - postgres3_data:/var/lib/postgresql/data
      - postgres3_secrets:/run/synapsedb:ro
      - postgres3_socket:/run/postgresql
      - ./config/pg_config.conf:/etc/synapsedb/pg_config.conf:ro

  cluster-manager1:
    <<: *manager
    image: synapsedb-manager1
    container_name: synapsedb-manager1
    command: ["1"]
    ports: ["127.0.0.1:8080-8083:8080-8083"]
    volumes:
      - manager1_data:/var/lib/synapsedb
      - postgres1_data:/var/lib/postgresql/data
      - postgres1_secrets:/run/synapsedb
      - postgres1_socket:/run/server:ro
      - backups:/app/data/backups
    depends_on: [postgres1, cluster-init]
  cluster-manager2:
    <<: *manager
    image: synapsedb-manager2
    container_name: synapsedb-manager2
    command: ["2"]
    ports: ["127.0.0.1:8084-8087:8080-8083"]
    volumes:
      - manager2_data:/var/lib/synapsedb
      - postgres2_data:/var/lib/postgresql/data
      - postgres2_secrets:/run/synapsedb
      - postgres2_socket:/run/server:ro
      - backups:/app/data/backups
    depends_on: [postgres2, cluster-init]
  cluster-manager3:
    <<: *manager
    image: synapsedb-manager3
    container_name: synapsedb-manager3
    command: ["3"]
    ports: ["127.0.0.1:8088-8091:8080-8083"]
    volumes:
      - manager3_data:/var/lib/synapsedb
      - postgres3_data:/var/lib/postgresql/data
      - postgres3_secrets:/run/synapsedb
      - postgres3_socket:/run/server:ro
      - backups:/app/data/backups
    depends_on: [postgres3, cluster-init]

  # Makes identity, certificates and passwords once, and ends when all nodes are ready.
  cluster-init:
    <<: *common
    image: synapsedb-init
    build: {<<: *build, target: manager}
    container_name: synapsedb-init
    restart: "no"
    # Secret files keep their owner and mode from the host. init.sh reads them as root, then continues as postgres.
    user: root
    cap_add: [DAC_OVERRIDE, KILL, SETGID, SETUID]
    entrypoint: [init.sh, cluster-manager1=postgres1, cluster-manager2=postgres2, cluster-manager3=postgres3]
    environment:
      SYNAPSEDB_MODE: ${SYNAPSEDB_MODE:-development}
      SYNAPSEDB_TLS: ${SYNAPSEDB_TLS:-optional}
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:-}
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres_password
    secrets: [postgres_password, grafana_password]
    volumes:
      - grafana_secrets:/grafana
      - ca_certificate:/ca
      - cluster:/var/lib/synapsedb
      - manager1_data:/nodes/1
      - manager2_data:/nodes/2
      - manager3_data:/nodes/3
      - postgres1_secrets:/servers/1
      - postgres2_secrets:/servers/2
      - postgres3_secrets:/servers/3

  haproxy:
    <<: *common
    image: synapsedb-haproxy
    build: {<<: *build, target: haproxy}
    container_name: synapsedb-haproxy
    ports: ["127.0.0.1:5001:5001", "127.0.0.1:5002:5002", "127.0.0.1:8404:8404"]
    volumes: [./config/haproxy_config.cfg:/etc/synapsedb/haproxy_config.cfg:ro]
    depends_on: [cluster-manager1, cluster-manager2, cluster-manager3]

  prometheus:
    <<: *common
    image: synapsedb-prometheus
    build: {<<: *build, target: prometheus}
    container_name: synapsedb-prometheus
    ports: ["127.0.0.1:9090:9090"]
    environment:
      SYNAPSEDB_TLS: ${SYNAPSEDB_TLS:-optional}
    volumes:
      - prometheus_data:/prometheus
      - ca_certificate:/ca:ro
      - ./monitoring/prometheus:/etc/synapsedb:ro

  grafana:
    <<: *common
    image: synapsedb-grafana
    build: {<<: *build, target: grafana}
    container_name: synapsedb-grafana
    ports: ["127.0.0.1:3000:3000"]
    # Without the password file, Grafana would start with its default password.
    entrypoint: [sh, -c, "until [ -e /run/synapsedb/grafana.password ]; do sleep 1; done; exec /run.sh"]
    environment:
      GF_SECURITY_ADMIN_PASSWORD__FILE: /run/synapsedb/grafana.password
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
    volumes: [grafana_data:/var/lib/grafana, grafana_secrets:/run/synapsedb:ro]
    depends_on: [prometheus, cluster-init]

secrets:
  postgres_password:
    file: ${POSTGRES_PASSWORD_FILE:-./docker/development.password}
  grafana_password:
    file: ${GRAFANA_PASSWORD_FILE:-./docker/grafana.password}

networks:
  synapsedb_network:
    name: synapsedb.com_synapsedb_network

# By these names the deployment guide backs them up.
volumes:
  cluster: {name: synapsedb.com_cluster}
  backups: {name: synapsedb.com_backups}
  postgres1_data: {name: synapsedb.com_postgres1_data}
  postgres2_data: {name: synapsedb.com_postgres2_data}
  postgres3_data: {name: synapsedb.com_postgres3_data}
  postgres1_secrets: {name: synapsedb.com_postgres1_secrets}
  postgres2_secrets: {name: synapsedb.com_postgres2_secrets}
  postgres3_secrets: {name: synapsedb.com_postgres3_secrets}
  postgres1_socket: {name: synapsedb.com_postgres1_socket}
  postgres2_socket: {name: synapsedb.com_postgres2_socket}
  postgres3_socket: {name: synapsedb.com_postgres3_socket}
  manager1_data: {name: synapsedb.com_manager1_data}
  manager2_data: {name: synapsedb.com_manager2_data}
  manager3_data: {name: synapsedb.com_manager3_data}
  ca_certificate: {name: synapsedb.com_ca_certificate}
  prometheus_data: {name: synapsedb.com_prometheus_data}
  grafana_data: {name: synapsedb.com_grafana_data}
  grafana_secrets: {name: synapsedb.com_grafana_secrets}
