"""Makes most generated requests reach the model, which random names and ids would not. `tests/clients/run schemathesis`."""

import os

import schemathesis

# These refuse most requests as documented: no stream has a random id, and a deadline of 1 ms cannot be met. The last one is
# the tool's own; servers ignore headers that they do not know.
SELDOM = {"last-event-id", "x-izar-deadline-ms", "x-schemathesis-unknown-property"}
# The longest answers, because without a limit they can take minutes.
LIMITS = {"/v1/chat/completions": "max_tokens", "/v1/responses": "max_output_tokens"}
# The model's context length; larger limits are refused.
CONTEXT = 8192


@schemathesis.hook
def map_body(context, body):
    if isinstance(body, dict):
        if isinstance(body.get("model"), str) and body["model"]:
            body["model"] = os.environ["IZAR_MODEL"]
        if context.operation.path in LIMITS:
            field = LIMITS[context.operation.path]
            limit = body.get(field)
            # Invalid limits stay, because they must be refused.
            if limit is None or (isinstance(limit, int) and 5 < limit <= CONTEXT):
                body[field] = 5
    return body


@schemathesis.hook
def map_headers(context, headers):
    return {name: value for name, value in (headers or {}).items() if name.lower() not in SELDOM}


@schemathesis.hook
def filter_case(context, case):
    return not SELDOM & {name.lower() for name in case.headers or {}}
