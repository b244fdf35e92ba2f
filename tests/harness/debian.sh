# shellcheck shell=bash
# Installs the Debian packages that tests need. Root or sudo is used only if one is missing.

# Where Debian has its servers.
export PATH=$PATH:/usr/sbin
updated=''

# need PROGRAM PACKAGE
need() {
    command -v "$1" >/dev/null || install_packages "$2"
}

need_toolchains() {
    command -v cargo >/dev/null || { echo "Rust 1.95 or newer is needed (install it with rustup)" >&2; exit 1; }
    need cc build-essential
    need python3 python3
    need git git
    need openssl openssl
    # The tests make virtual environments, and install packages with pip.
    python3 -c 'import ensurepip, pip' 2>/dev/null || install_packages python3-venv python3-pip
}

need_node() {
    need node nodejs && need npm npm
}

# A server does not start because it is installed.
install_packages() {
    echo "installing $*"
    update_packages || return
    (
        policy=/usr/sbin/policy-rc.d
        if [ ! -e "$policy" ]; then
            trap 'as_root rm -f "$policy"' EXIT
            printf '#!/bin/sh\nexit 101\n' | as_root install -m 755 /dev/stdin "$policy" || exit
        fi
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends "$@"
    )
}

update_packages() {
    command -v apt-get >/dev/null || { echo "there is no apt-get; install the packages yourself" >&2; return 1; }
    [ -n "$updated" ] || as_root apt-get update -q || return
    updated=1
}

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}
