#!/usr/bin/env bash
# A tour of two sites on one machine. It takes a few minutes; at a terminal, it waits for Enter before each step.
# Run it from a checkout, with izar, jq, python3 and curl 7.82 or newer on the PATH. Some commands fail on purpose.
set -u
ROOT=$(realpath "$(dirname "$0")/../..")
MODEL=${MODEL:-$HOME/.cache/izar/models/HuggingFaceTB/SmolLM2-135M-Instruct}
DEMO=$(mktemp -d) && cd "$DEMO" || exit
export IZAR_READY_FILE=$DEMO/ready.json

# These two administer the sites.
a() { izar --socket a-c1/admin.sock "$@"; }
b() { izar --socket b-c1/admin.sock "$@"; }
fault() { echo "$1" > faults.json; sleep 8; }
step() { printf '\n== %s\n' "$1"; [ ! -t 0 ] || read -r; }
# Prints the id of a response, or its error.
ask() {
  curl -s --cacert pki/ca.pem "$1/v1/responses" -H "Authorization: Bearer $KEY" "${@:3}" \
    --json "{\"model\": \"echo\", \"input\": \"hello\", \"max_output_tokens\": 4 ${2:-}}" | jq -r '.id // .error.message'
}

izar dev --sites 2 --model echo --echo-next-ms 20 --api-port 0 --dir "$DEMO" &
CLUSTER=$!
trap 'kill "$CLUSTER"; wait; rm -rf "$DEMO"' EXIT
until [ -s ready.json ]; do kill -0 "$CLUSTER" || exit; sleep 1; done
A=$(jq -r '.sites[0].endpoint' ready.json) B=$(jq -r '.sites[1].endpoint' ready.json)
a sites

step "Both sites share keys, quotas, conversations, knowledge bases and adapters"
# Site b recognizes the repeated request, returns the same id, and continues the conversation. In the last line, site
# a hands over its half of a quota, so only the fifth call is refused.
a projects set bank --replicated available
a --json keys create --project bank --calls-per-day 1000 > key.json
KEY=$(jq -r .key key.json)
FIRST=$(ask "$A" "" -H "Idempotency-Key: order-17"); echo "$FIRST"
ask "$B" "" -H "Idempotency-Key: order-17"
ask "$B" ", \"previous_response_id\": \"$FIRST\""
b usage --project bank
SMALL=$(a --json keys create --calls-per-day 4 | jq -r .key); sleep 1; for _ in 1 2 3 4 5; do KEY=$SMALL ask "$B"; done

step "Each site has the other's audit trail"
# The same records, here 1 to 5, have the same hash at both sites. A restored site begins a new copy, named by a
# random suffix; compare it with `--first` and `--last`. Each site can also verify the other's signatures.
b turns list
b explain "$FIRST"
a sites audit --last 5
b sites audit --last 5
a audit export --to original; sleep 1
b audit export --to export; izar audit verify export --key "$(a audit key)"

step "You deploy once"
# Site b fetches the weights when it first needs them, here at 50 Mbit/s. `models list` shows the progress, and the
# transfer resumes after a cut. The model is the one that the README's `izar dev` downloads.
a models import "$MODEL" --name small
a models deploy small --sites a; sleep 3; b models list
a models deploy small --all-sites; sleep 6; fault '{"cut": true}'; b models list
fault '{}'; b models list; sleep 10; b models list

step "Cut the link"
# Both sites still answer, until the project becomes strict. The revocation and the erasure are listed as pending.
# `faults.json` also accepts `round_trip_ms`, `loss`, and `muted` (a site whose packets are lost).
OLD=$(a --json keys create | jq -r .id)
fault '{"cut": true}'
ask "$A"; ask "$B"
a projects set bank --replicated strict; ask "$A"
a keys revoke "$OLD"
a contexts remove bank --all --yes
a tenants set default --weight 3; b tenants set default --weight 5
a sites; a contexts erasures; a doctor; a metrics | grep ^izar_partner

step "Repair it"
# The tenant weight that was set last wins, and the audit trail records the conflict. The key is revoked and the
# conversations are erased at both sites.
fault '{}'
a tenants list; b keys list; b contexts list bank
a sites compare; a sites audit

step "Lose a site"
# The running stream continues at site a. The strict project is refused until you declare site b lost.
izar chat --endpoint "$B,$A" --model echo --max-tokens 300 --once hello &
sleep 2; fault '{"off": "b"}'; wait $!
a turns list | head -3
izar bench api --ready-file ready.json --endpoint "$B,$A" --model echo --requests 20
ask "$A"
a sites declare-lost b; ask "$A"
fault '{}'; a sites

step "A signed request works once"
# Either site refuses the repeat. The Python client takes both addresses too.
python3 -m venv venv && venv/bin/pip install -q "$ROOT/clients/python"
a --json keys create --pair > pair.json
export SSL_CERT_FILE=pki/ca.pem
venv/bin/python - "$A" "$B" <<'END'
import json, sys, time, httpx, izar_client
pair, now, nonce = json.load(open("pair.json")), str(int(time.time())), "0123456789abcdef"
signature = izar_client.sign(pair["key"], "GET", "/api/v1/models", "", now, nonce, b"")
headers = {"X-DS-AccessKey": pair["access_key"], "X-DS-Timestamp": now, "X-DS-Nonce": nonce, "X-DS-Signature": signature}
for site in sys.argv[1:]:
    print(httpx.get(f"{site}/api/v1/models", headers=headers).json()["message"])
    time.sleep(1)
END
fault '{"off": "b"}'
venv/bin/python - "$B" "$A" <<'END'
import json, sys, izar_client
pair = json.load(open("pair.json"))
client = izar_client.Client(pair["access_key"], pair["key"], sys.argv[1:])
print(client.chat.complete(model="echo", prompt="hello", max_tokens=4)["data"]["text"])
END
fault '{}'

step "Restore a site"
# The backup is older than the revocation, but the key stays revoked.
FILE=$(b --json backup --to . | jq -r .kept_as)
b keys revoke "$(jq -r .id key.json)"
fault '{"off": "b"}'
rm -r b-c1/data; izar restore "$FILE" --config b-c1/controller.toml
fault '{}'; ask "$B"

step "Run a drill"
# It stops the other site's controllers under load, and reports the recovery time and what would have been lost.
# `--fault link` cuts the link instead.
a sites drill --model echo

step "Lose a row"
# In this drill, site b writes a row and never sends it. The sites compare digests every minute, and resend what
# differs twice in a row, so the command takes up to two minutes.
a sites drill --fault row
b sites | grep repairs; a audit search --event sites_differed
