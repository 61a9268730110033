#!/usr/bin/env bash
# Prints the path of the image's build of Python for this machine's architecture, and gets it first if it is missing. It compiles
# the image's bytecode, and runs the mirrors of the tests and benchmarks. No installed Python can stand in: another build has
# another speed and size, and its bytecode can give the image another digest.
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)

"$root/lab/setup/programs.sh" image-python >&2
realpath "${RYKTE_CACHE:-$HOME/.cache/rykte}/programs/image-python/bin/python3"
