#!/usr/bin/env bash
# Runs a command. Prints its name before it, and its result, duration and CPU time after it.
# usage: section.sh NAME COMMAND...
name=$1
shift
printf '\n=== %s\n' "$name"
"$@"
status=$?
cpu_s=$(awk -v ticks="$(getconf CLK_TCK)" '{ print int(($16 + $17) / ticks) }' "/proc/$$/stat") # of ended children
printf '=== %s: %s in %d s (%d s of CPU)\n' \
    "$name" "$([ $status = 0 ] && echo passed || echo "FAILED (exit $status)")" "$SECONDS" "$cpu_s"
exit $status
