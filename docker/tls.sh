# Interprets SYNAPSEDB_TLS for the entry points of the containers, which source this file.
# shellcheck shell=bash

# The node's certificate and key, in the directory that a manager shares with its server.
server_certificate=/run/synapsedb/tls/server.pem

case $(tr -d '[:space:]' <<<"${SYNAPSEDB_TLS:-}" | tr '[:upper:]' '[:lower:]') in
required) export SYNAPSEDB_TLS__REQUIRED=true ;;
'' | optional) ;;
*)
    echo "error: SYNAPSEDB_TLS is \"$SYNAPSEDB_TLS\", but must be \"required\" or \"optional\"; nothing was started" >&2
    exit 1
    ;;
esac

tls_is_required() { [ "${SYNAPSEDB_TLS__REQUIRED:-}" = true ]; }

await_file() {
    until [ -s "$1" ]; do
        echo "==> waiting for $1" >&2
        sleep 1
    done
}

# In a manager: keeps the server's copy of the certificate in directory $1 up to date.
share_certificate() {
    umask 0077
    mkdir -p "${server_certificate%/*}"
    while true; do
        if sed '' "$1/node.crt" "$1/node.key" >"$server_certificate.partial" &&
            ! cmp -s "$server_certificate.partial" "$server_certificate"; then
            mv "$server_certificate.partial" "$server_certificate"
        fi
        sleep 10
    done
}

# In a server's container: keeps file $1 a copy of pg_hba.conf that accepts only TLS, and reloads the server when the
# rules or the certificate change. A restore or reseed replaces pg_hba.conf, so that file is not edited.
maintain_server_tls() {
    local loaded='' current
    while true; do
        if current=$(cksum "$PGDATA/pg_hba.conf" "$server_certificate" 2>/dev/null) && [ "$current" != "$loaded" ] &&
            sed -E '/^\s*hostnossl\s/d; s/^\s*host(nogssenc)?\s/hostssl /' "$PGDATA/pg_hba.conf" >"$1.partial"; then
            mv "$1.partial" "$1"
            # During an operation, postmaster.pid can belong to a server in the manager's container.
            if pg_isready -q && pg_ctl reload -s; then loaded=$current; fi
        fi
        sleep 2
    done
}
