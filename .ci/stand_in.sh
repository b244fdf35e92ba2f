#!/bin/sh
# Plays each program that tests/run calls, for test_runner.py. The name of its link says which.
# It records the call in $CALLS, and fails if the call matches the regular expression $FAILING.
call="${0##*/} $*"
echo "$call" >>"$CALLS"
if [ -n "${FAILING:-}" ] && echo "$call" | grep -qE -e "$FAILING"; then
    echo "${ERROR:-failed to download}" >&2
    exit "${EXIT_CODE:-1}"
fi

# meet OWN OTHER: with $MEET, waits until the other program runs too.
meet() {
    [ -n "${MEET:-}" ] || return 0
    touch "$CALLS.$1"
    until [ -e "$CALLS.$2" ]; do sleep 0.02; done
}

case $call in
    'rustc --version') echo "rustc ${RUST:-1.100.0} (stand-in)" ;;
    'python3 --version') echo "Python ${PYTHON:-3.11.0}" ;;
    'node --version') echo "v${NODE:-26.0.0}" ;;
    'df --output=size'*) echo 500000 ;;
    'df --output=avail'*) echo "${FREE_MIB:-100000}" ;;
    'id -u') echo 0 ;;
    'python3 -m venv'*) mkdir -p "${call##* }/bin" && ln -sf "$0" "${call##* }/bin/python" ;;
    *'cache.py restore'*) exit 1 ;;
    nproc*) echo "${CORES:-2}" ;;
    'cargo nextest show-config'*) [ -n "${NEXTEST:-}" ] ;;
    'cargo nextest run'*) echo '     Summary [   0.1s] 20 tests run: 20 passed (1 slow), 3 skipped' ;;
    *unittest*) printf 'Ran 1 test in 0.1s\nOK\n' ;;
    *pytest*)
        meet pytest cargo
        echo '=== 100 passed in 0.1s ==='
        echo 'pytest ended' >>"$CALLS.ended"
        ;;
    'cargo test'*' alone::')
        cat "$CALLS.ended" 2>/dev/null
        echo 'test result: ok. 1000 passed; 0 failed'
        ;;
    'cargo test'*)
        meet cargo pytest
        # As a story does.
        if [ -n "${NEEDS:-}" ] && ! reason=$(tests/harness/available "$NEEDS"); then
            echo "a story: $reason" >>"$IZAR_SKIPPED"
        fi
        echo 'test result: ok. 10 passed; 0 failed'
        ;;
    'apt-get install'*)
        # As Debian's packages do.
        "$DPKG_ROOT/usr/sbin/policy-rc.d"
        [ $? = 101 ] || echo 'started nginx' >>"$CALLS"
        ln -sf nginx "$DPKG_ROOT/etc/systemd/system/multi-user.target.wants/nginx.service"
        ln -sf nginx "$DPKG_ROOT/etc/rc2.d/S01nginx"
        ;;
esac
