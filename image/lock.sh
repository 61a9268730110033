#!/usr/bin/env bash
# Writes conda.lock: the newest builds of the packages that the image takes from conda-forge. Those are Python, and the one
# library of Python that Debian lacks. Each line has an architecture, a package, its version and its SHA-256.
set -euo pipefail
shopt -s inherit_errexit
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
. "$root/image/versions.sh"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# usage: newest_builds ARCHITECTURE CONDA_PLATFORM
newest_builds() {
    # The pattern leaves out the free-threaded build.
    "$micromamba" create --yes --quiet --dry-run --json --root-prefix "$work" --prefix "$work/unused" --override-channels \
        --channel conda-forge --platform "$2" "python=$python_version=*_cp${python_version/./}" |
        python3 -c '
import json, sys
found = {each["name"]: each for each in json.load(sys.stdin)["actions"]["LINK"]}
for name in ("libmpdec", "python"):
    print(sys.argv[1], name, found[name]["version"], found[name]["sha256"])' "$1"
}

if ! micromamba=$(type -P micromamba); then
    "$root/lab/setup/programs.sh" micromamba
    micromamba=${RYKTE_CACHE:-$HOME/.cache/rykte}/programs/micromamba/bin/micromamba
fi
newest_builds amd64 linux-64 >"$work/lock"
newest_builds arm64 linux-aarch64 >>"$work/lock"
cp "$work/lock" "$root/image/conda.lock"
