# Adds up the summaries of cargo test, cargo-nextest, pytest, unittest and tests/clients/run in a log, and repeats the
# names of the failed tests. Fails if no test passed.

function count(pattern,    text) {
    if (!match($0, pattern)) return 0
    text = substr($0, RSTART, RLENGTH)
    gsub(/[^0-9]/, "", text)
    return text + 0
}

/^test result: / || /^=+ [0-9]+ .* in [0-9.]+s/ {
    passed += count("[0-9]+ passed")
    failed += count("[0-9]+ failed") + count("[0-9]+ error")
}
/^ +Summary \[.* tests? run: / {
    passed += count("[0-9]+ passed")
    failed += count("[0-9]+ failed") + count("[0-9]+ exec failed") + count("[0-9]+ timed out")
}
/\| [0-9]+ \| [0-9]+ \| [0-9]+ s \|$/ {
    passed += $(NF - 6)
    failed += $(NF - 4)
}
/^Ran [0-9]+ tests? in / { ran = $2 }
/^(OK|FAILED)( \(.*\))?$/ {
    wrong = count("failures=[0-9]+") + count("errors=[0-9]+")
    right = ran - wrong - count("skipped=[0-9]+")
    # One test can fail in several subtests.
    if (right > 0) passed += right
    failed += wrong
    ran = 0
}
/^test .* FAILED$/ || /^(FAILED|ERROR|SUBFAILED.*) .*\.py/ || /^(FAIL|ERROR): [^ ]+ \(/ { print "  " substr($0, 1, 300) }
# cargo-nextest prints this line again in its summary.
/^ +(FAIL|TIMEOUT|SIG[A-Z]+|XFAIL)( \+ LEAK)? \[/ && !named[$0]++ { print "  FAILED " $(NF - 1) " " $NF }

END {
    printf "%d passed, %d failed\n", passed, failed
    exit !passed
}
