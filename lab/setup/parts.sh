#!/usr/bin/env bash
# Installs the Debian packages that the tests use, and gets a containerd 2.x.
# Can be run again, and is quick if everything is installed. It starts, enables and changes no service.
# usage: parts.sh [DEBIAN_PACKAGE...]    additional packages to install
#
# RYKTE_TEST_CONTAINERD2    a containerd 2.x binary to use instead of the downloaded one
set -euo pipefail

packages=(chromium chromium-driver docker-registry iproute2 iptables prometheus runc serf skopeo systemd umoci util-linux zstd "$@")
containerd2=${RYKTE_TEST_CONTAINERD2:-${RYKTE_CACHE:-$HOME/.cache/rykte}/programs/containerd-2/bin/containerd}
export DEBIAN_FRONTEND=noninteractive
apt=(apt-get -o DPkg::Lock::Timeout=120 -o Acquire::Retries=6 -qq)

temporary=()
trap 'rm -rf "${temporary[@]}"' EXIT

fail() {
    printf 'make setup: %s\n' "$*" >&2
    exit 1
}

missing_packages() {
    local name
    for name in "${packages[@]}"; do
        [ "$(dpkg-query -W -f '${db:Status-Status}' "$name" 2>/dev/null)" = installed ] || printf '%s\n' "$name"
    done
}

# Debian starts the services of new packages, unless policy-rc.d forbids it. So create that file for the installation.
with_no_service_started() {
    local policy=/usr/sbin/policy-rc.d
    if [ ! -e "$policy" ]; then
        temporary+=("$policy")
        printf '#!/bin/sh\nexit 101\n' >"$policy"
        chmod 755 "$policy"
    elif "$policy" containerd start >/dev/null 2>&1; then
        fail "$policy lets packages start their services; rename it, or install these packages yourself: $*"
    fi
    "$@"
}

# Disables the new services, so that they don't start at the next boot (docker-registry would use port 5000).
# deb-systemd-helper needs the name of the package in its environment, and works without systemd.
disable_services_of() {
    local package unit
    for package in "$@"; do
        for unit in $(dpkg -L "$package" | sed -n 's|^\(/usr\)\?/lib/systemd/system/\([^/]*\.service\)$|\2|p'); do
            DPKG_MAINTSCRIPT_PACKAGE=$package deb-systemd-helper disable "$unit"
        done
    done
}

install_packages() {
    local missing
    mapfile -t missing < <(missing_packages)
    [ "${#missing[@]}" -gt 0 ] || return 0
    [ "$(id -u)" = 0 ] || fail "these packages are missing and only root can install them: ${missing[*]}"
    printf 'installing %s\n' "${missing[*]}"
    "${apt[@]}" update
    with_no_service_started "${apt[@]}" install -y --no-install-recommends "${missing[@]}" >/dev/null
    disable_services_of "${missing[@]}"
}

print_versions() {
    [ -x "$containerd2" ] || fail "$containerd2 is missing or not executable"
    "$containerd2" --version
    dpkg-query -W -f '${Package} ${Version}\n' chromium docker-registry serf
}

install_packages
[ -n "${RYKTE_TEST_CONTAINERD2:-}" ] || "$(dirname "${BASH_SOURCE[0]}")/programs.sh" containerd-2
print_versions
