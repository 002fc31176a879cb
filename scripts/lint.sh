#!/usr/bin/env bash
# Lints the scripts of the source tree, except those listed below:
#   scripts/lint.sh shell     with shellcheck
#   scripts/lint.sh python    with ruff, configured in ruff.toml
#   scripts/lint.sh console   the format, lints and types of the web console, with deno
#   scripts/lint.sh workflows the GitHub Actions workflows, with actionlint
#   scripts/lint.sh chart     the Helm chart, with helm
#   scripts/lint.sh manual    the links and anchors of the manual's site, with mdbook
set -euo pipefail

cd "$(dirname "${BASH_SOURCE[0]}")/.."

# Scripts that have findings and predate the linters. Do not add to this list.
exempt=(
    crates/dev/src/initdb.sh
    crates/dev/src/reaper.sh
    crates/node/tests/it/drivers/asyncpg_driver.py
    docker/init.sh
    docker/postgres.sh
    scripts/docker-mistakes.sh
    scripts/test-docker.sh
    tests/integration/sql.py
    tests/integration/test_deployment_guide.py
)

scripts() {
    find . \( -name .git -o -path ./target -o -path ./data \) -prune -o -type f -name "*.$1" -printf '%P\n' |
        grep -vxFf <(printf '%s\n' "${exempt[@]}")
}

case ${1:-} in
shell) scripts sh | xargs shellcheck --external-sources ;;
python) scripts py | xargs ruff check --no-cache --quiet ;;
console) cd crates/console && deno fmt --quiet --check && deno lint --quiet assets && deno check --quiet assets/main.js ;;
workflows) actionlint .github/workflows/*.yml ;;
chart) helm lint --quiet --strict charts/synapsedb --set image.repository=synapsedb ;;
manual)
    site=$(mktemp -d)
    trap 'rm -rf "$site"' EXIT
    MDBOOK_LOG=warn mdbook build --dest-dir "$site"
    scripts/manual.py check "$site"
    ;;
*)
    echo 'usage: scripts/lint.sh shell|python|console|workflows|chart|manual' >&2
    exit 2
    ;;
esac
