#!/usr/bin/env bash
# Runs several targets of the Makefile at once, and prints the output of each when it ends. A failure stops no other target.
# usage: side_by_side.sh [--jobs=N] TARGET...
#
# Targets that are test files install nothing, so `make setup` must have run before them.
#
# PROCESSES    how many targets run at once, unless --jobs is given
set -euo pipefail

# Tests with real programs wait for about half of their time, so each core has room for two.
jobs=--jobs=${PROCESSES:-$((2 * $(nproc)))}
if [[ $1 == --jobs=* ]]; then
    jobs=$1
    shift
fi

# make starts its targets in the given order. A long target that started last would run alone while the other cores idle,
# so these go first.
longest=(
    tests/e2e/test_{cluster,cluster_growth,day_two}.py
    tests/versions/test_chunked_rollouts.py
    tests/fuzz
    app-{a-d,e-o,p-z}
    chart
    tests/simulation/test_{pulls,fleets,seeing,cells}.py
    tests/integration/test_{tags,faults,image,pull}.py{,@containerd-1.7}
)

ordered=()
for target in "${longest[@]}"; do
    if [[ " $* " == *" $target "* ]]; then
        ordered+=("$target")
    fi
done
for target in "$@"; do
    if [[ " ${longest[*]} " != *" $target "* ]]; then
        ordered+=("$target")
    fi
done

exec make --no-print-directory "$jobs" --output-sync=target --keep-going "${ordered[@]}"
