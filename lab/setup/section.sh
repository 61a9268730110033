#!/usr/bin/env bash
# Runs a command. Prints its name before it, and its result, duration and CPU time after it.
# usage: section.sh NAME COMMAND...
#
# RYKTE_SECTIONS    a file that gets the same as a line of tab-separated values, for part.sh
name=$1
shift
printf '\n=== %s\n' "$name"
"$@"
status=$?
cpu_s=$(awk -v ticks="$(getconf CLK_TCK)" '{ print int(($16 + $17) / ticks) }' "/proc/$$/stat") # of ended children
printf '=== %s: %s in %d s (%d s of CPU)\n' \
    "$name" "$([ $status = 0 ] && echo passed || echo "FAILED (exit $status)")" "$SECONDS" "$cpu_s"
[ -z "${RYKTE_SECTIONS:-}" ] || printf '%d\t%d\t%d\t%s\n' "$SECONDS" "$cpu_s" "$status" "$name" >>"$RYKTE_SECTIONS"
exit $status
