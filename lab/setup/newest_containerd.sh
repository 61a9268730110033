#!/usr/bin/env bash
# Builds the newest release of a series of containerd 2 into a directory, and prints its version.
# usage: newest_containerd.sh SERIES DIRECTORY
#
# programs.sh keeps its first build of a program, so it would never notice a new release. Go resolves `@v2.3` to the
# newest 2.3.x in each run.
set -euo pipefail
series=$1
directory=$2
programs=${RYKTE_CACHE:-$HOME/.cache/rykte}/programs

export GOBIN=$directory GOCACHE=$programs/build GOMODCACHE=$programs/modules GOTOOLCHAIN=auto CGO_ENABLED=0
"$(dirname "${BASH_SOURCE[0]}")/with_programs.sh" go -- go install -modcacherw -trimpath \
    github.com/containerd/containerd/v2/cmd/{containerd,containerd-shim-runc-v2,ctr}@v"$series"
"$directory/containerd" --version
