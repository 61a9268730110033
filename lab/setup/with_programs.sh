#!/usr/bin/env bash
# Gets programs with programs.sh, and runs a command that finds them in its PATH.
# usage: with_programs.sh PROGRAM... -- COMMAND...
#
# RYKTE_CACHE    where programs.sh keeps the programs
set -euo pipefail
cache=${RYKTE_CACHE:-$HOME/.cache/rykte}

programs=()
directories=
while [ "$1" != -- ]; do
    programs+=("$1")
    directories+=$cache/programs/$1/bin:
    shift
done
shift

"$(dirname "${BASH_SOURCE[0]}")/programs.sh" "${programs[@]}"
PATH=$directories$PATH exec "$@"
