#!/usr/bin/env bash
# Runs a part of the presubmit, or a periodic job. Then prints its result, its slowest sections, and those that have failed.
# usage: part.sh NAME COMMAND...
#
# RYKTE_SUMMARY    a file that gets the line with the result too
# RYKTE_SECTIONS   a file that gets the lines of all sections; see section.sh
name=$1
shift
all_sections=${RYKTE_SECTIONS:-/dev/null}
RYKTE_SECTIONS=$(mktemp)
export RYKTE_SECTIONS
trap 'rm -f "$RYKTE_SECTIONS"' EXIT
"$@"
status=$?
cat "$RYKTE_SECTIONS" >>"$all_sections"
printf '\n'
printf '%s: %s in %d min %d s\n' "$name" "$([ $status = 0 ] && echo passed || echo FAILED)" $((SECONDS / 60)) $((SECONDS % 60)) |
    tee -a "${RYKTE_SUMMARY:-/dev/null}"
sort -rn "$RYKTE_SECTIONS" |
    awk -F '\t' 'NR <= 10 || $3 != 0 { printf "  %4d s, %4d s of CPU  %s%s\n", $1, $2, $4, ($3 == 0 ? "" : "  FAILED") }'
exit $status
