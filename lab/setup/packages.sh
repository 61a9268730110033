#!/usr/bin/env bash
# Installs Debian packages. Can be run again, and is quick if they are installed. It starts, enables and changes no service.
# usage: packages.sh PACKAGE...
set -euo pipefail

packages=("$@")
export DEBIAN_FRONTEND=noninteractive
apt=(apt-get -o DPkg::Lock::Timeout=120 -o Acquire::Retries=6 -qq)

temporary=()
trap 'rm -rf "${temporary[@]}"' EXIT

fail() {
    printf 'make: %s\n' "$*" >&2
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

install_packages
