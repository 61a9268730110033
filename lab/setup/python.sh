#!/usr/bin/env bash
# Prints a Python that is new enough for Rykte: PYTHON or python3, and otherwise that of .python-version, which it gets from
# conda-forge. So `make` needs no preparation on Debian, whose own Python is too old.
# usage: [PYTHON=python3] python.sh
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
python=${PYTHON:-python3}
oldest=$(<"$root/.python-version")

if "$python" -c "import sys; sys.exit(sys.version_info < (${oldest/./, }))" 2>/dev/null; then
    printf '%s\n' "$python"
elif [ "$python" != python3 ]; then
    printf 'make: %s is no Python %s or later; give another with PYTHON=\n' "$python" "$oldest" >&2
    exit 1
elif "$root/lab/setup/programs.sh" python >&2; then
    realpath "${RYKTE_CACHE:-$HOME/.cache/rykte}/programs/python/bin/python3"
else
    printf 'make: could not get Python %s; name one by PYTHON=\n' "$oldest" >&2
    exit 1
fi
