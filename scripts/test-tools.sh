# Provides the linters, moto and other versions of PostgreSQL for test.sh, which sources this file after prepare.sh.
# Missing tools are unpacked into the build directory. That needs no root, and does not start the Prometheus service,
# whose port the Docker test uses.
# shellcheck shell=bash

readonly RUFF_VERSION=0.17.5 DENO_VERSION=2.9.9

tools_directory() { printf '%s/test-tools' "$(target_folder)"; }

# Unpacks the first available package of those named.
unpack_package() {
    local tools package options
    tools=$(tools_directory)
    options=(-qq -o "Dir::State::Lists=$tools/apt/lists" -o "Dir::Cache=$tools/apt/cache" -o APT::Sandbox::User=root)
    command -v apt-get >/dev/null && mkdir -p "$tools/apt/lists/partial" "$tools/apt/cache" || return 1
    apt-get "${options[@]}" update >/dev/null 2>&1 || say 'could not update all package lists'
    for package in "$@"; do
        (cd "$tools/apt" && apt-get "${options[@]}" download "$package" 2>/dev/null) || continue
        dpkg -x "$tools/apt/$package"_*.deb "$tools" && rm "$tools/apt/$package"_*.deb
        return
    done
    return 1
}

install_from_pypi() {
    local tools
    tools=$(tools_directory)
    python3 -m pip --version >/dev/null 2>&1 || unpack_package python3-pip || return 1
    PYTHONPATH=$tools/usr/lib/python3/dist-packages \
        PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --upgrade --target "$tools/$1" "$1==$2"
}

# Puts the tools on the PATH. A tool that cannot be installed is reported by the check that needs it.
prepare_test_tools() {
    PATH=$(tools_directory)/ruff/bin:$(tools_directory)/deno/bin:$PATH:$(tools_directory)/usr/bin
    # Debian 12 has promtool in the package of the server.
    command -v promtool >/dev/null || unpack_package promtool prometheus || true
    command -v shellcheck >/dev/null || unpack_package shellcheck || true
    # Other versions have other rules.
    [ "$(ruff --version 2>/dev/null)" = "ruff $RUFF_VERSION" ] || install_from_pypi ruff "$RUFF_VERSION" || true
    [ "$(deno -v 2>/dev/null)" = "deno $DENO_VERSION" ] || install_from_pypi deno "$DENO_VERSION" || true
    hash -r
}

# Installs packages from conda-forge into the environment of this name, and prints the directory of its programs. That is
# not below the home directory, which the user of the servers may not enter.
conda_programs() {
    local folder
    folder=/var/tmp/synapsedb-test-tools-$(id -u)
    command -v micromamba >/dev/null && mkdir -p "$folder" && [ -O "$folder" ] || return 1
    [ -d "$folder/$1/bin" ] ||
        micromamba create --quiet --yes --prefix "$folder/$1" --channel conda-forge "${@:2}" >&2 || return 1
    echo "$folder/$1/bin"
}

# Puts actionlint, Helm and mdBook on the PATH. A tool that cannot be installed is reported by the check that needs it.
prepare_deployment_linters() {
    local folder
    if ! command -v actionlint >/dev/null && folder=$(conda_programs actionlint actionlint); then PATH=$PATH:$folder; fi
    if ! command -v helm >/dev/null && folder=$(conda_programs helm kubernetes-helm); then PATH=$PATH:$folder; fi
    if ! command -v mdbook >/dev/null && folder=$(conda_programs mdbook mdbook=0.5); then PATH=$PATH:$folder; fi
}

postgresql_programs() {
    conda_programs "postgresql-$1-pgvector" "postgresql=$1" pgvector ||
        conda_programs "postgresql-$1" "postgresql=$1"
}

# Makes the tests use this major version. Those that run `synapsedb up` find it on the PATH.
use_postgresql() {
    SYNAPSEDB_TEST_BIN_DIR=$(postgresql_programs "$1") || return 1
    export SYNAPSEDB_TEST_BIN_DIR PGBIN=$SYNAPSEDB_TEST_BIN_DIR PATH=$SYNAPSEDB_TEST_BIN_DIR:$PATH
}

# PostgreSQL 12 and 18, a second S3 server, and two major versions for an upgrade. Both of those come from conda-forge, so
# that they are equally recent: pg_upgrade may refuse what a later minor release has written.
prepare_peers() {
    local old new moto latest oldest
    old=$(conda_programs postgresql-15 postgresql=15) && new=$(conda_programs postgresql-17 postgresql=17) &&
        moto=$(conda_programs moto moto) && latest=$(postgresql_programs 18) || return 1
    export SYNAPSEDB_TEST_UPGRADE=$old:$new SYNAPSEDB_TEST_MOTO=$moto/moto_server SYNAPSEDB_TEST_POSTGRES_18=$latest
    oldest=$(conda_programs postgresql-12 postgresql=12 tzdata) || return 1
    export SYNAPSEDB_TEST_POSTGRES_12=$oldest
}
