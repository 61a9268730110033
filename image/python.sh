#!/usr/bin/env bash
# Prints the path of a Python that has the image's version and runs on this machine. It compiles the image's bytecode, and runs the
# mirrors of the tests. Debian's Python comes first: another patch level can produce different bytecode, and so another digest.
# usage: python.sh [--installed]    with the option, it fails instead of getting a Python from conda-forge
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
. "$root/image/versions.sh"

for each in "${PYTHON:-}" "/usr/bin/python$python_version" "python$python_version" python3; do
    "$each" -c '
import ensurepip, os, sys, sysconfig, venv
assert sysconfig.get_python_version() == sys.argv[1]
print(os.path.realpath(sys.executable))' "$python_version" 2>/dev/null && exit
done
if [ "${1:-}" = --installed ] || ! "$root/lab/setup/programs.sh" "python-$python_version" >&2; then
    printf 'image: found no Python %s with venv; name one by PYTHON=\n' "$python_version" >&2
    exit 1
fi
realpath "${RYKTE_CACHE:-$HOME/.cache/rykte}/programs/python-$python_version/bin/python3"
