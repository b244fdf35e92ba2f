# shellcheck shell=bash
# Checks that end a run with one message, before the long build. They run in the repository's root.

# Disk space for the programs, for them with every test, and for the data of a few or of all tests.
# shellcheck disable=SC2034 # For the callers of check_disk.
PROGRAMS_MIB=5000 WORKSPACE_MIB=10000 FEW_TESTS_MIB=300 ALL_TESTS_MIB=2000

check_rust() {
    local needed found
    needed=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
    found=$(rustc --version 2>/dev/null | cut -d ' ' -f 2) || true
    command -v cargo >/dev/null || found=''
    check_version Rust "$needed" "$found" "install it with rustup"
}

check_python() {
    local found
    found=$(python3 --version 2>/dev/null | cut -d ' ' -f 2) || true
    check_version Python 3.11 "$found" "put it on the PATH as python3"
}

check_node() {
    local needed found
    needed=$(sed -n 's/^ *"node": ">=\(.*\)"$/\1/p' tests/package.json)
    found=$(node --version 2>/dev/null) || true
    check_version Node.js "$needed" "${found#v}" "get it from nodejs.org, and put node and npm on the PATH"
}

# check_version NAME NEEDED FOUND ADVICE
check_version() {
    printf '%s\n' "$2" "$3" | sort --version-sort --check=quiet ||
        refuse "$1 $2 or newer is needed, but this machine has ${3:-none}; $4"
}

# Downloads the crates that the arguments for `cargo tree` select. `cargo fetch` would also want unused ones.
check_crates() {
    local said
    said=$(cargo tree --locked --quiet "$@" 2>&1 >/dev/null) && return
    grep -qiE 'download|network|registry' <<<"$said" || refuse "$said"
    refuse "Cargo cannot download from crates.io or its mirror; check the network and Cargo's config.toml:
${said##*$'\n'}"
}

# check_disk BUILD_MIB DATA_MIB: what the build will add to the target folder, and the tests to the temporary one.
check_disk() {
    local target=${CARGO_TARGET_DIR:-target} temporary=${TMPDIR:-/tmp} build_mib=$1 reserve_mib
    [ -d "$temporary" ] || refuse "TMPDIR names $temporary, which is not a folder"
    if [ "$build_mib" != 0 ]; then
        mkdir -p "$target"
        if [ "$(stat -Lc %d "$target")" != "$(stat -Lc %d "$temporary")" ]; then
            check_free "$target" "$build_mib" "; free some, or set CARGO_TARGET_DIR"
            build_mib=0
        fi
    fi
    reserve_mib=$(reserve_mib "$(disk_mib size "$temporary")")
    check_free "$temporary" $((build_mib + $2 + reserve_mib)) \
        ", including $reserve_mib MiB that Izar leaves free; free some, or set TMPDIR"
}

# Estimates what a build of this size will add to the disk.
unbuilt_mib() {
    local built
    built=$(du -sm "${CARGO_TARGET_DIR:-target}/debug" 2>/dev/null | cut -f 1) || true
    echo $(($1 > built ? $1 - built : 0))
}

# check_free FOLDER NEEDED_MIB ADVICE
check_free() {
    local free_mib
    free_mib=$(disk_mib avail "$1")
    [ "$free_mib" -ge "$2" ] || refuse "too little disk space: $1 has $free_mib MiB free, but needs $2 MiB$3"
}

# What models leave free on a disk of this size (docs/models.md#disks).
reserve_mib() {
    local for_log=$(($1 / 4)) nearly_full=$(($1 / 50))
    ((for_log <= 2048)) || for_log=2048
    ((nearly_full >= 1024)) || nearly_full=1024
    ((nearly_full <= 20480)) || nearly_full=20480
    ((nearly_full <= $1 / 10)) || nearly_full=$(($1 / 10))
    echo $((for_log + nearly_full))
}

disk_mib() {
    df --output="$1" --block-size=1M "$2" | awk 'END { print $1 }'
}

refuse() {
    echo "$1" >&2
    exit 1
}
