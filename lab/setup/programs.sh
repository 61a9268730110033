#!/usr/bin/env bash
# Gets programs that Debian lacks, or that must have a certain version. It installs nothing: each program has its directory in
# the cache. Can be run again, and is quick if everything is there. It gets a program again only if its source below changes.
# Packages come by name through apt, pip, micromamba, npm and Go, so this machine's settings for these clients apply.
# usage: programs.sh PROGRAM...
#
# RYKTE_CACHE    the binaries are in its directories programs/PROGRAM/bin; default ~/.cache/rykte
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
cache=${RYKTE_CACHE:-$HOME/.cache/rykte}/programs

# Micromamba and Python exist for both architectures. The other packages of conda-forge are pinned only for x86-64.
architecture=amd64 micromamba_hash=8761c382127e6363bd9e0a2451aa3ef90d071a79133f736e2f759a3bf13040dd
if [ "$(uname -m)" = aarch64 ]; then
    architecture=arm64 micromamba_hash=e705ffeed90ce0659eb546e4b1e1028c9eaf0bc9cc854867b19ac5ce0ba5852f
fi

# Prints the image's packages from conda-forge as micromamba's specs.
# usage: image_specs amd64|arm64
image_specs() {
    awk -v architecture="$1" '$1 == architecture { printf "%s==%s[sha256=%s] ", $2, $3, $4 }' "$root/image/conda.lock"
}

# For each program: one of the functions below, and the arguments of the function. Tests must not depend on the exact versions
# from Debian, because they change.
containerd=github.com/containerd/containerd/v2/cmd
declare -A sources=(
    [actionlint]="conda_forge actionlint 1.7.12 1fff5ee0d83045ef90104ca83f52b4c44feb4ab2036fc7903fe9733f50721209"
    [axe-core]="npm axe-core 4.14.1 e6b0ce02b84d892e2e33e403485e7f3d6c29e2be6df65daf44d89ba564139745"
    [containerd-1.7]="debian trixie containerd"
    [containerd-2-debian]="debian forky containerd"
    [containerd-2.3]="go_install $containerd/containerd@v2.3.9 $containerd/containerd-shim-runc-v2@v2.3.9 $containerd/ctr@v2.3.9"
    [containerd-2.4]="go_install $containerd/containerd@v2.4.4 $containerd/containerd-shim-runc-v2@v2.4.4 $containerd/ctr@v2.4.4"
    [conformance]="go_install github.com/opencontainers/distribution-spec/conformance@v0.0.0-20260831232431-97274622c111"
    [coredns]="conda_forge coredns 1.8.4 c08a38880c25d4e5ac2be81f308530d3be55a25b7ee6cbeea67552a449273c7e"
    [cosign]="conda_forge cosign 3.0.4 047e710de2ebe65c847d811f9f9d8cc39fec1ecca160ef2d38522bd5e825793b"
    [crane]="conda_forge crane 0.21.6 9ea6c7b64f5599813539a0c28f8a1359efe8fc05ac32fdc30793e0d5927d6ae9"
    [docker]="debian forky docker.io,docker-cli,docker-buildx"
    [etcd]="debian trixie etcd-server"
    [gh]="conda_forge gh 2.102.0 7c7d9b68063b4a3588190fd82efba2c81a13d361250f4e09e57888ae2ea2cb6f"
    [go]="debian forky golang-go golang-.*"
    [gomirror]="go_build bench/dataplane/gomirror"
    [helm]="conda_forge kubernetes-helm 4.2.0 3ffe57d53a8e727ac8c896efad0c2cd334bda2aa9d79332a0b63beccbbff693b"
    [helm-3.14]="conda_forge kubernetes-helm 3.14.4 e9f68e3e6d9c9211c7a1c4971ae8aaa7c8449ddb26c92b69c9bb3f833f56f731"
    # The image's Python, to run on this machine. It has the same series of OpenSSL as the image.
    [image-python]="conda_environment $(image_specs $architecture) openssl=3.5"
    [image-python-amd64]="conda_files linux-64 $(image_specs amd64)"
    [image-python-arm64]="conda_files linux-aarch64 $(image_specs arm64)"
    [inter]="npm @fontsource-variable/inter 5.3.2 3f4591ec7f7cf1763ce7afb6dc8c4c351ae7c942f18ec344491acb231b27a409"
    [kubectl]="conda_forge kubernetes-client 1.34.3 1d64241b9bc5bd6513094543b98e19ce80918b9df392cee6e001aebaafadcc8e"
    [kubernetes-node]="conda_forge kubernetes-node 1.34.3 d1f62e267993e810823d9feecd9937b0295115d285a703e345630a9df4131c16"
    [kubernetes-server]="conda_forge kubernetes-server 1.34.3 631a0431adb3dde7c9599b4dc0f8b8b2c53d2c7bb3b1dc558f66adef0024c907"
    [lit-html]="npm lit-html 3.3.3 ae004138a6327c362fee8e48db2a8ee9619a6ca3014c802857395e6ac447a0eb"
    [memberlist]="go_build lab/setup/memberlist"
    [micromamba]="rattler micromamba 2.9.0 $micromamba_hash"
    [npm]="conda_environment nodejs==26.8.2[sha256=d2ffa873e897f12ba93ed14074264175dbe3476f0481dcdb8e9346d05a93f183]"
    [patchelf]="debian bookworm patchelf"
    [promtool]="debian trixie promtool"
    [python]="conda_environment python=$(<"$root/.python-version")"
    [serf]="go_install github.com/hashicorp/serf/cmd/serf@v0.11.0"
    [syft]="conda_forge syft 1.44.0 52dd0df33a38f6c4d226431bba6da36e6af9a7ed85d1f30c6909bb307bca5f90"
    [zizmor]="conda_forge zizmor 1.23.1 80188255dbd17fba8b2f2d84dd0f5fc67c3e4c62ea40618fb561f409488b8355"
)

fail() {
    printf 'programs.sh: %s\n' "$*" >&2
    exit 1
}

# Unpacks packages of a Debian suite, whichever this machine has. PATTERN is a regular expression that selects some of their dependencies, too.
# usage: debian SUITE PACKAGE[,PACKAGE...] [PATTERN]
debian() {
    local address binaries names packages own=(
        -o "Dir::Etc::SourceList=$work/sources.list" -o Dir::Etc::SourceParts=/dev/null -o "Dir::State::Lists=$work/lists"
        -o "Dir::Cache=$work" -o "APT::Sandbox::User=$(id -un)"
        # Fail if a list is missing, after retries of one minute.
        -o APT::Update::Error-Mode=any -o Acquire::Retries=6
        # Accept an outdated mirror. Signatures are still checked.
        -o Acquire::Check-Valid-Until=false)
    # This machine's Debian mirror. The first source may be another vendor's, but those have no suite of updates.
    address=$(apt-get --print-uris update | awk -F "'|dists/" 'NR == 1 || $3 ~ /^[a-z]+-updates\// { found = $2 } END { print found }')
    [ -n "$address" ] || fail "/etc/apt has no Debian mirror, so $2 can't be downloaded"
    printf 'deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] %s %s main\n' "$address" "$1" >"$work/sources.list"
    mkdir -p "$work/lists/partial"
    apt-get -qq "${own[@]}" update
    IFS=, read -ra names <<<"$2"
    apt-cache "${own[@]}" depends --recurse --important "${names[@]}" | sort -u >"$work/needed" || true
    mapfile -t packages < <(grep -xE "${3:-${2//,/|}}" "$work/needed")
    [ "${#packages[@]}" -gt 0 ] || fail "Debian $1 has no $2"
    (cd "$work" && apt-get -qq "${own[@]}" download "${packages[@]}")
    for package in "$work"/*.deb; do
        dpkg-deb -x "$package" "$work/tree"
    done
    ln -s usr/bin "$work/tree/bin"

    # Any new build in a later suite may need newer libraries than this machine has. It then gets those of its own suite.
    mapfile -t binaries < <(lacking_libraries "$work/tree")
    [ "${#binaries[@]}" -gt 0 ] || return 0
    [ "$2" != patchelf ] || fail "patchelf of Debian $1 does not run on this machine"
    mapfile -t packages < <(grep -E '^z?lib' "$work/needed")
    mkdir "$work/libraries"
    (cd "$work/libraries" && apt-get -qq "${own[@]}" download "${packages[@]}")
    for package in "$work"/libraries/*.deb; do
        dpkg-deb -x "$package" "$work/libraries/tree"
    done
    link_with "$work/libraries/tree/usr/lib/$(uname -m)-linux-gnu" "${binaries[@]}"
}

# Prints the programs in a directory that can't start with this machine's libraries.
# usage: lacking_libraries DIRECTORY
lacking_libraries() {
    local binary
    find "$1" -type f -executable | while read -r binary; do
        [[ $(LC_ALL=C ldd "$binary" 2>&1) != *"not found"* ]] || printf '%s\n' "$binary"
    done
}

# Lets programs use the loader and the libraries in a directory. A wrapper script would not do, since containerd's shim starts
# its own binary again. The directory moves into `bin`, because nodes with their own root directory see only that.
# usage: link_with DIRECTORY BINARY...
link_with() {
    local binary loader patchelf=$cache/patchelf/bin/patchelf libraries=$destination/usr/bin/libraries
    (get patchelf)
    mv "$1" "$work/tree/usr/bin/libraries"
    for binary in "${@:2}"; do
        loader=$("$patchelf" --print-interpreter "$binary")
        "$patchelf" --set-interpreter "$libraries/${loader##*/}" "$binary"
        "$patchelf" --force-rpath --set-rpath "$libraries" "$binary" # unlike a RUNPATH, it applies to the libraries too
    done
}

# Runs a package client: the one in PATH, or else the one of the table above.
# usage: client PROGRAM ARGUMENT...
client() {
    local path=$PATH
    if ! type -P "$1" >/dev/null; then
        (get "$1" >&2)
        path=$cache/$1/bin:$PATH
    fi
    env PATH="$path" "$@"
}

# Gets a package of conda-forge without micromamba, by a client from pip.
# usage: rattler PACKAGE VERSION SHA256
rattler() {
    "$root/lab/setup/venv.sh" "$work/venv"
    "$work/venv/bin/pip" install --disable-pip-version-check --quiet --no-deps --require-hashes -r "$root/requirements/conda.txt"
    XDG_CACHE_HOME=$work/cache "$work/venv/bin/python" "$root/lab/setup/get_micromamba.py" "$1 ==$2[sha256=$3]" "$work/tree"
}

# Gets packages of conda-forge with their dependencies.
# usage: conda_environment [OPTION...] SPEC...
conda_environment() {
    local argument
    [ "$(uname -s)" = Linux ] || fail "these packages of conda-forge are for Linux: $*"
    rmdir "$work/tree"
    MAMBA_REGISTER_ENVS=false MAMBA_REMOTE_MAX_RETRIES=4 client micromamba create --yes --log-level error \
        --root-prefix "$cache/conda" --prefix "$work/tree" --override-channels --channel conda-forge "$@" >/dev/null

    # Don't rely on each version of micromamba to select by the hash.
    for argument in "$@"; do
        [[ $argument =~ ^(.+)==.*sha256=([0-9a-f]+) ]] || continue
        grep -q "\"sha256\": \"${BASH_REMATCH[2]}\"" "$work/tree/conda-meta/${BASH_REMATCH[1]}"-*.json ||
            fail "micromamba has installed another build than $argument"
    done
}

# Unpacks packages of conda-forge for any platform, as files of the image's /usr, with their licences. It runs none of them.
# usage: conda_files PLATFORM SPEC...
conda_files() {
    local spec package
    MAMBA_ADD_PIP_AS_PYTHON_DEPENDENCY=false conda_environment --no-deps --no-pyc --relocate-prefix /usr --platform "$@"
    mkdir -p "$work/tree/share/doc"
    for spec in "${@:2}"; do
        package=$(sed -n 's/.*"extracted_package_dir": "\(.*\)".*/\1/p' "$work/tree/conda-meta/${spec%%=*}"-*.json)
        cp -r "${package:?}/info/licenses" "$work/tree/share/doc/${spec%%=*}"
    done
}

# Gets a package of conda-forge, without its dependencies.
# usage: conda_forge PACKAGE VERSION SHA256
conda_forge() {
    [ "$(uname -m)" = x86_64 ] || fail "this package of conda-forge is for x86-64: $1"
    conda_environment --no-deps "$1==$2[sha256=$3]"
}

# Unpacks a package of npm's registry, without its dependencies.
# usage: npm PACKAGE VERSION SHA256
npm() {
    client npm pack --loglevel=error --no-update-notifier --ignore-scripts --pack-destination "$work" "$1@$2" >/dev/null
    [ "$(cat "$work"/*.tgz | sha256sum)" = "$3  -" ] || fail "$1 $2 does not have the hash $3"
    tar -xzf "$work"/*.tgz -C "$work/tree" --strip-components=1 --no-same-owner
}

# Builds commands of public modules, with the dependency versions that each module pins. Go's checksum database checks them.
# usage: go_install PACKAGE@VERSION...
go_install() {
    (get go)
    local pause_s
    for pause_s in 5 30 0; do # unlike apt, Go does not repeat failed downloads
        # Without cgo no C compiler is needed. All builds share these caches.
        env GOBIN="$work/tree/bin" GOCACHE="$cache/build" GOMODCACHE="$cache/modules" GOFLAGS=-modcacherw GOTOOLCHAIN=local \
            CGO_ENABLED=0 "$cache/go/bin/go" install -trimpath -ldflags='-s -w' "$@" 2>&1 |
            { grep -v '^go: downloading' || true; } && return
        sleep "$pause_s"
    done
    fail "Go could not install $*"
}

# Builds a Go program of ours.
# usage: go_build DIRECTORY
go_build() {
    cd "$root/$1"
    go_install .
}

get() {
    local destination source state
    [ -n "${sources[$1]:-}" ] || fail "$1 is not one of: ${!sources[*]}"
    read -ra source <<<"${sources[$1]}"
    state=$({
        printf '%s\n' "${source[*]}"
        [ "${source[0]}" != go_build ] || cat "$root/${source[1]}"/*
    } | sha256sum | head -c 12)
    destination=$(realpath "$cache")/$1-$state
    if [ ! -e "$destination" ]; then
        printf 'getting %s from %s\n' "$1" "$(sed 's/\[sha256=[0-9a-f]*\]//g' <<<"${source[*]:0:3}")"
        work=$(mktemp -d "$cache/new.XXXXXX")
        mkdir "$work/tree"
        "${source[@]}"
        mv "$work/tree" "$destination"
    fi
    ln -sfn "$1-$state" "$cache/$1"
}

mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9 # two clones on one machine share the cache
trap 'rm -rf "$cache"/new.*' EXIT
for name in "$@"; do
    (get "$name")
done
