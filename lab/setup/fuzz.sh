#!/usr/bin/env bash
# `make fuzz`: runs the coverage-guided fuzzer on one decoder after another, and stops at the first that fails.
# usage: fuzz.sh PYTHON SECONDS [TARGET...]
#
# Without a TARGET, it runs all of tests/fuzz/targets.py.
set -euo pipefail
python=$1
seconds=$2
shift 2

targets=${*:-$("$python" -m tests.fuzz.guided)}
for target in $targets; do
    "$(dirname "${BASH_SOURCE[0]}")/section.sh" "fuzz $target" "$python" -m tests.fuzz.guided "$target" "$seconds"
done
