# shellcheck shell=bash
# Installs the Debian packages that tests need. Root or sudo is used only if one is missing.

# shellcheck source=tests/harness/preflight.sh
. "$(dirname "${BASH_SOURCE[0]}")/preflight.sh"

# Where Debian has its servers. As for dpkg, DPKG_ROOT names another root folder.
export PATH=$PATH:${DPKG_ROOT:-}/usr/sbin
updated=''

# need PROGRAM PACKAGE
need() {
    command -v "$1" >/dev/null || install_packages "$2"
}

need_toolchains() {
    check_rust
    need cc build-essential
    need python3 python3
    check_python
    need git git
    need openssl openssl
    # The tests make virtual environments, and install packages with pip.
    python3 -c 'import ensurepip, pip' 2>/dev/null || install_packages python3-venv python3-pip
}

# A server does not start because it is installed, neither now nor at the next boot.
install_packages() {
    echo "installing $*"
    update_packages || return
    local before link result=0
    before=$(enabled_services)
    (
        policy=${DPKG_ROOT:-}/usr/sbin/policy-rc.d
        if [ ! -e "$policy" ]; then
            trap 'as_root rm -f "$policy"' EXIT
            printf '#!/bin/sh\nexit 101\n' | as_root install -m 755 /dev/stdin "$policy" || exit
        fi
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "$@"
    ) || result=$?
    for link in $(comm -13 <(echo "$before") <(enabled_services)); do
        case $link in
            *.service) as_root rm -f "$link" ;;
            *) as_root update-rc.d "${link##*/S[0-9][0-9]}" disable ;;
        esac || result=1
    done
    return "$result"
}

# Prints the links that start services at boot, under systemd or System V.
enabled_services() {
    find "${DPKG_ROOT:-}"/etc/{systemd/system,rc2.d} -type l \( -name '*.service' -o -name 'S[0-9][0-9]*' \) \
        ! -lname /dev/null 2>/dev/null | sort || true
}

update_packages() {
    command -v apt-get >/dev/null || { echo "there is no apt-get; install the packages yourself" >&2; return 1; }
    [ -n "$updated" ] || as_root apt-get update -q || return
    updated=1
}

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}
