# shellcheck shell=bash disable=SC2034,SC2154 # .ci/run reads the lists, and sets `long`, `pieces` and `scratch`.
# The suites of .ci/run, and what they need. The default ones are in default-suites.sh. docs/testing.md describes them.
#
# Each is a function named suite_NAME. If there is also a function pieces_NAME, the suite is called once with each word
# that it prints. Keep a piece to about ten minutes on two cores.

# shellcheck source=tests/harness/debian.sh
. tests/harness/debian.sh

# Those before `tests` compile nothing, and run beside its build. The last two are built ahead.
DEFAULT_SUITES=(units lint alerts dependencies workflows translations docs runner tests manual guides chaos cuda clippy)
LONG_SUITES=(slow long-guides clients simulation fuzz memory llama open-webui engines objects playbooks operators alert-faults sites upgrade install bare-metal limits containers kubernetes gpu cuda-release gpu-servers arm)
# These need more of the internet than the package registries.
ONLINE_SUITES=(advisories)
# These need neither crates nor room for a build.
UNCOMPILED_SUITES=(units lint alerts workflows translations docs runner playbooks)

TARGET=${CARGO_TARGET_DIR:-target}
RESTORE=(tests/harness/cached-cargo workspace "$TARGET/debug")
BUILD=("${RESTORE[@]}" build --locked --workspace --all-targets)

# shellcheck source=.ci/default-suites.sh
. .ci/default-suites.sh

# What was prepared already.
built='' programs=${IZAR_PROGRAMS:+$(realpath -m "$IZAR_PROGRAMS")}

# prepare SUITE...
prepare() {
    [[ -z $programs || -x $programs/izar ]] || refuse "IZAR_PROGRAMS names $programs, which has no program izar"
    need_toolchains
    local piece
    for piece; do
        [[ -z $programs || $piece == tests ]] || continue
        [[ " ${UNCOMPILED_SUITES[*]} " != *" $piece "* ]] || continue
        check_disk "$(unbuilt_mib "$WORKSPACE_MIB")" "$ALL_TESTS_MIB"
        check_crates --workspace
        break
    done
    cargo fmt --version >/dev/null 2>&1 || rustup component add rustfmt
    cargo clippy --version >/dev/null 2>&1 || rustup component add clippy
    if [[ " $* " == *" tests "* ]]; then
        # Installing and linting leave a core idle. The tests wait for this build, and show its errors.
        "${BUILD[@]}" 2>&1 | only_cache_reports &
    fi
}

only_cache_reports() {
    grep --line-buffered '^cache: ' || true
}

# The long suites

pieces_slow() { sed -n 's/^\[\(.*\)\]$/\1/p' tests/slow.txt; }
suite_slow() {
    step "slow/$1"
    counted tests/run --strict slow "$1"
}

pieces_long_guides() { echo models peft services faults; }
suite_long_guides() {
    local file=tests/manual/test_long_guides.py
    case $1 in
        models) follow_guides long-guides/models "$file::Models" ;;
        peft) follow_guides long-guides/peft "$file::Peft" ;;
        services) follow_guides long-guides/services "$file::Services" ;;
        faults) follow_guides long-guides/faults "$file" --deselect="$file::"{Models,Peft,Services}:: ;;
    esac
}

follow_guides() {
    need jq jq
    need curl curl
    need_programs
    step "$1"
    IZAR=$programs/izar counted tests/run --strict python --numprocesses 3 "${@:2}"
}

pieces_clients() { echo openai libraries agents vision; }
suite_clients() {
    check_node
    [ "$1" != libraries ] || need javac default-jdk-headless
    [ "$1" != agents ] || need ip iproute2
    need_programs
    step "clients/$1"
    local client piece clients=()
    for client in $(tests/clients/run --list); do
        case $client in
            # It takes five minutes.
            schemathesis) continue ;;
            openai-*) piece=openai ;;
            agents | comply-*) piece=agents ;;
            smolvlm) piece=vision ;;
            *) piece=libraries ;;
        esac
        [ "$piece" != "$1" ] || clients+=("$client")
    done
    counted tests/clients/run --izar "$programs/izar" "${clients[@]}"
    [ "$1" != vision ] || IZAR=$programs/izar PYTHONPATH=tests/python \
        counted tests/run --strict python tests/clients/test_real_scans.py
}

pieces_simulation() { echo seeds bugs serving; }
suite_simulation() {
    step "simulation/$1"
    "simulate_$1"
}

simulate_seeds() {
    local seeds=(--minutes 5)
    [ -z "$long" ] || seeds=(--minutes 60 --coverage)
    tests/simulate "${seeds[@]}" --jobs="$(nproc)" | grep -v ': ok, digest' || missed
    # Four million turns take too long without optimizations.
    [ -z "$long" ] || IZAR_USAGE_KEYS=10000 cargo test --locked --profile simulation -p izar-state --lib thirteen_months || missed
}

simulate_bugs() {
    local bugs bug
    bugs=$(tests/simulate --list-bugs)
    for bug in $bugs; do
        printf '%s: ' "$bug"
        # Finding the bug fails the run, so only the output counts.
        tests/simulate --bug "$bug" --from 1 --count 200 --jobs="$(nproc)" &>"$scratch/planted" || true
        grep -m 1 ': FAILED, digest' "$scratch/planted" || { echo "not found"; missed; }
    done
}

simulate_serving() {
    local minutes=3 bugs bug
    [ -z "$long" ] || minutes=20
    tests/simulate-serving --minutes "$minutes" | grep -v ': ok, digest' || missed
    bugs=$(tests/simulate-serving --list-bugs)
    for bug in $bugs; do
        printf '%s: ' "$bug"
        tests/simulate-serving --bug "$bug" --from 0 --count 100 &>"$scratch/planted" || true
        grep -m 1 ': FAILED, digest' "$scratch/planted" || { echo "not found"; missed; }
    done
}

suite_fuzz() {
    need c++ g++
    step "fuzz"
    local seconds=30
    [ -z "$long" ] || seconds=300
    tests/fuzz/run --seconds "$seconds" || missed
}

suite_memory() {
    step "memory"
    # AddressSanitizer is unstable, but stable toolchains have it. Unlike valgrind, it can run AVX-512.
    # Pools of threads last as long as their process, so leaks are not reported.
    RUSTC_BOOTSTRAP=1 ASAN_OPTIONS=detect_leaks=0 \
        counted cargo test --locked --profile memory --package izar-cpu --lib -Z profile-rustflags \
        --config 'profile.memory.package.izar-cpu.rustflags = ["-Zsanitizer=address"]'
}

suite_advisories() {
    need_cargo_deny
    step "advisories"
    cargo deny --locked --all-features check advisories || missed
}

suite_llama() {
    need_programs
    step "llama"
    IZAR=$programs/izar FAULTS=2 counted tests/engines/run llama
}

suite_open_webui() {
    need ip iproute2
    need_programs
    step "open-webui"
    counted tests/clients/run --izar "$programs/izar" open-webui
}

pieces_engines() { echo clients adapters faults vllm two-servers checks imports held-out placeholders; }
suite_engines() {
    need ip iproute2
    need_programs
    step "engines/$1"
    [ "$1" != vllm ] || set -- versions vllm
    IZAR=$programs/izar counted tests/engines/run "$@"
}

suite_objects() {
    need_programs
    step "objects"
    IZAR=$programs/izar counted tests/objects/run
}

suite_playbooks() {
    need_release_tools
    step "playbooks"
    # The packing and the signature, and the strictest reading of the playbooks.
    counted python3 -m unittest discover -s ansible/release
    python3 -m venv "$scratch/venv"
    "$scratch/venv/bin/python" -m pip install -q ansible-core ansible-lint || missed
    in_ansible ansible-lint --offline --profile production || missed
    local inventory
    for inventory in one-site two-sites; do
        in_ansible ansible-playbook -i "inventory/$inventory/hosts.yml" --syntax-check "$PWD"/ansible/playbooks/*.yml \
            || missed
    done
    counted in_ansible python -m unittest discover -s ../tests/deploy/playbooks
}

# Ansible refuses non-blocking standard streams, so it gets its own.
in_ansible() {
    env -C ansible LC_ALL=C.UTF-8 PATH="$scratch/venv/bin:$PATH" "$@" </dev/null 2>&1 | cat
}

suite_operators() {
    # The console and izar top are tested in a real browser and a real terminal.
    need chromium chromium
    [ -n "$(fc-list :lang=zh-cn)" ] || install_packages fonts-noto-cjk
    need tmux tmux
    need curl curl
    check_node
    [ -z "$long" ] || need_build
    need_programs
    step "operators"
    command -v prometheus >/dev/null || update_packages
    IZAR=$programs/izar counted tests/deploy/operators/run
    # A thousand agents and ten thousand keys take minutes.
    [ -z "$long" ] || IZAR=$programs/izar ACCEPTANCE=$PWD/target/debug/acceptance \
        counted tests/deploy/operators/run large.test_console
}

suite_alert_faults() {
    need redis-server redis-server
    need softhsm2-util softhsm2
    need pkcs11-tool opensc
    need openssl openssl
    need_programs
    step "alert-faults"
    command -v prometheus >/dev/null || update_packages
    IZAR=$programs/izar counted tests/alerts/run
}

suite_sites() {
    need_release_tools
    need_build
    step "sites"
    # A million simulated steps, then real processes.
    counted tests/deploy/sites simulation
    target/debug/chaos --sites 2 --controllers 3 --agents 1 --losses 4 --partitions 2 --json || missed
    [ -z "$long" ] || tests/deploy/sites chaos speed servers || missed
}

suite_upgrade() {
    need_programs
    step "upgrade"
    tests/released/upgrade --new "$programs" || missed
}

pieces_install() { echo package cargo; }
suite_install() {
    if [ "$1" = package ]; then
        need_release_tools
        need curl curl
        need jq jq
        need_programs
        set -- package "$programs"
    fi
    step "install/$1"
    tests/deploy/install "$@" || missed
}

pieces_bare_metal() { echo guides servers disaster ansible-oldest ansible-newest; }
suite_bare_metal() {
    need_release_tools
    need_programs
    step "bare-metal/$1"
    if [ "$1" = guides ]; then
        IZAR=$programs/izar counted tests/run --strict python tests/manual/test_server_guides.py
        return
    fi
    if [ "$1" = disaster ]; then
        tests/deploy/bare_metal/disaster --bin "$programs" || missed
        return
    fi
    # Six servers in containers, from nothing to a first token. The long form adds bad inventories, failures, upgrades
    # and a second site.
    local form=(--short)
    [ -z "$long" ] || form=()
    [[ $1 != ansible-* ]] || form=(--ansible "${1#ansible-}")
    tests/deploy/bare_metal/prove --bin "$programs" "${form[@]}" || missed
}

suite_limits() {
    need qemu-system-x86_64 qemu-system-x86
    need mkfs.ext4 e2fsprogs
    [ -e /usr/share/keyrings/debian-archive-keyring.gpg ] || install_packages debian-archive-keyring
    need_programs
    step "limits"
    IZAR=$programs/izar counted tests/run --strict python tests/deploy/limits/test_verdicts.py
}

suite_containers() {
    need_release_tools
    need curl curl
    need_programs
    step "containers"
    # The compose cluster, the chart's pods, the Debian package and the guide.
    counted tests/deploy/containers/run --bin "$programs"
}

suite_kubernetes() {
    need_programs
    step "kubernetes"
    counted tests/deploy/kubernetes/run "$programs"
}

pieces_gpu() { echo clippy; tests/gpu/run --list | tr _ -; }
suite_gpu() {
    compgen -G "/usr/share/vulkan/icd.d/lvp_*" >/dev/null || install_packages mesa-vulkan-drivers
    step "gpu/$1"
    case $1 in
        clippy) cargo clippy --locked --package=izar-{kernels,models,engine,agent} --all-targets --features wgpu-tests -- -D warnings ;;
        # These compare figures with limits, and print no number of tests.
        draws | full-size | registers) tests/gpu/run "${1//-/_}" ;;
        *) counted tests/gpu/run "${1//-/_}" ;;
    esac || missed
}

suite_cuda_release() {
    need_release_tools
    step "cuda-release"
    # Needs no card and no toolkit: it must build, and say what is missing here.
    ssh-keygen -q -t ed25519 -N '' -f "$scratch/key"
    ansible/release/build --key "$scratch/key" --out "$scratch/dist" || missed
    local said bench=(bench engine --model tests/golden/llama --prompt 8 --batch 1 --device cuda:0)
    if said=$(target/release/izar-agent "${bench[@]}" 2>&1); then
        echo "$said"
    elif [[ "$said" == *"device cuda:0: "* ]]; then
        echo "refused as it should be: ${said##*izar-agent: }"
    else
        echo "$said" >&2
        missed
    fi
}

suite_gpu_servers() {
    need_release_tools
    step "gpu-servers"
    # Only the programs of a release start on the old servers, and have CUDA.
    [ -n "${IZAR_PROGRAMS:-}" ] || ansible/release/compile
    counted python3 -B -m unittest discover --verbose --failfast -s tests/deploy/bare_metal
}

suite_arm() {
    need_release_tools
    need qemu-aarch64 qemu-user
    need aarch64-linux-gnu-gcc gcc-aarch64-linux-gnu
    [ -d /usr/aarch64-linux-gnu/include ] || install_packages libc6-dev-arm64-cross
    need_programs
    step "arm"
    tests/arm/compile
    IZAR=$programs/izar counted tests/run --strict python tests/arm/test_packages.py
    IZAR=$programs/izar counted tests/arm/emulate tests/run --strict python tests/arm/test_cluster.py
}

# What suites need. A failure here ends a piece of a long suite, and otherwise the run.

need_build() {
    [ -z "$built" ] || return 0
    step "build"
    # The agent and its tests each keep one core busy for minutes, so they are built together.
    "${BUILD[@]}"
    cargo build --locked
    built=1
}

# Sets `programs` to the folder of the programs that are tested from outside.
need_programs() {
    [ -z "$programs" ] || return 0
    step "programs"
    if [ -n "$long" ]; then
        ansible/release/compile
        programs=$PWD/target/release
    else
        "${RESTORE[@]}"
        cargo build --locked
        # Without their symbols, there is less to pack and to copy to the servers.
        programs=$scratch/programs
        install -s -D -t "$programs" target/debug/{izar,izar-controller,izar-agent,libizar_fake_nvml.so}
    fi
}

need_cargo_deny() {
    local version=0.19.0 folder=$PWD/target/deny
    PATH=$folder/bin:$PATH
    [ "$(cargo deny --version 2>/dev/null)" != "cargo-deny $version" ] || return 0
    step "install cargo-deny"
    # Compiling it takes minutes, so conda-forge's build is preferred.
    if command -v micromamba >/dev/null && micromamba create -qy -p "$folder" -c conda-forge "cargo-deny=$version"; then
        return
    fi
    cargo install --locked --root "$folder" "cargo-deny@$version"
}

# For signing a release and building its Debian package.
need_release_tools() {
    need ssh-keygen openssh-client
    need dpkg-shlibdeps dpkg-dev
}
