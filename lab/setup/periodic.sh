#!/usr/bin/env bash
# `make periodic`: runs the given jobs one after another, each to its end, and fails if one of them has failed.
# usage: periodic.sh JOB...
set -u
status=0
for job in "$@"; do
    "$(dirname "${BASH_SOURCE[0]}")/part.sh" "job $job" make --no-print-directory --keep-going "periodic-$job" || status=1
done
exit $status
