#!/usr/bin/env bash
# Prints what this user on this machine lacks for a part of `make test`, or nothing if the part can run. It installs nothing.
# usage: lacks.sh chart|workflows|ipv6|pulls
set -euo pipefail

is_debian() {
    grep -qsx ID=debian /etc/os-release
}

# Most programs in programs.sh are pinned by the hashes of their packages for x86-64.
can_use_conda_forge() {
    [ "$(uname -sm)" = "Linux x86_64" ]
}

# It tries a mount, because seccomp or AppArmor can forbid one despite the capability. It can't try a link: `ip` may be missing.
can_make_namespaces() {
    local cap_net_admin=12
    unshare --net --mount mount -t tmpfs none /tmp 2>/dev/null &&
        ((0x$(awk '$1 == "CapEff:" { print $2 }' /proc/self/status) >> cap_net_admin & 1))
}

can_get_image_python() {
    [[ $(uname -sm) =~ ^Linux\ (x86_64|aarch64)$ ]]
}

case $1 in
chart) { is_debian && can_use_conda_forge; } || echo "Debian on x86-64, for Helm and promtool" ;;
workflows) can_use_conda_forge || echo "Linux on x86-64, for actionlint and zizmor" ;;
ipv6) grep -qs '^0*1 ' /proc/net/if_inet6 || echo "the address ::1, for a few of the unit tests" ;;
pulls)
    if [ "$(id -u)" != 0 ] || ! can_make_namespaces; then
        echo "root with CAP_SYS_ADMIN and CAP_NET_ADMIN, for real containerds (in a container: --privileged)"
    elif ! is_debian; then
        echo "Debian, for its packages of containerd and a registry"
    elif ! can_get_image_python; then
        echo "x86-64 or arm64, for the image's Python"
    fi
    ;;
*)
    echo "lacks.sh: there is no part $1; choose chart, workflows, ipv6 or pulls" >&2
    exit 2
    ;;
esac
