// @ts-check
// Shows a new secret once, with a command that uses it.

import { endpoint, list, session } from "./api.js";
import { button, h } from "./dom.js";
import { copyable, inform, muted, panel } from "./parts.js";
import { isPending } from "./policy.js";
import { allows } from "./project-key.js";
import { allRoutes } from "./routes.js";
import { t } from "./text.js";

/** @param {Key & {key: string}} key @param {Project} [project] */
export function showSecret(key, project) {
  const policies = project ? [key.policy, project.policy] : [key.policy];
  // What a pending key may do is not known yet.
  const expected = policies.filter((policy) => !isPending(policy));
  const hasExpired = policies.some((policy) => (policy.expires_ms ?? Infinity) <= Date.now());
  const snippet = panel(
    () => chatModel(policies),
    (model) => {
      const usable = allows(expected, "chat") ? model : null;
      const path = key.roles.length > 0 ? "/admin/v1/whoami" : "/v1/key";
      return [
        !model && allows(expected, "chat") && warning(t("No language model is deployed for this key.")),
        example(key.access_key ? python(key.access_key, key.key, usable) : curl(key.key, usable, path)),
      ];
    },
  );
  function tryIt() {
    session.useProjectKey(key.key);
    dialog.close();
    location.hash = "chat";
  }
  const dialog = inform(
    t("Copy the secret now"),
    [
      h(
        "p",
        null,
        t("Izar cannot show it again."),
        " ",
        isPending(key.policy) && t("It works once an auditor has approved it under Keys."),
      ),
      hasExpired && warning(t("This key or its project has already expired.")),
      key.access_key && copyable(t("Access key"), key.access_key),
      h("div", { id: "secret" }, copyable(t("Secret of {0}", key.id), key.key)),
      snippet.element,
    ],
    !key.access_key && allows(policies, "chat") && button(t("Use in the playground"), tryIt, { class: "primary" }),
  );
}

/** @param {string} text */
const warning = (text) => h("p", { class: "warning" }, text);

/** @param {string} command */
export function example(command) {
  const hint = t(
    "If your system does not trust the cluster's CA, first set SSL_CERT_FILE to the CA's certificate file.",
  );
  return h(
    "div",
    { id: "snippet" },
    copyable(t("Try it in a shell"), command),
    location.protocol === "https:" && muted(hint),
  );
}

/**
 * Chats with `model`, or else reads `path`.
 * @param {string} secret
 * @param {string | null} [model]
 */
export function curl(secret, model, path = "/v1/key") {
  const lines = [`curl ${endpoint()}${model ? "/v1/chat/completions" : path}`, `-H "Authorization: Bearer ${secret}"`];
  // Without `max_tokens`, a request reserves the model's whole context from the quota.
  const body = { model, max_tokens: 32, messages: [{ role: "user", content: "Hello" }] };
  if (model) lines.push('-H "Content-Type: application/json"', `-d '${JSON.stringify(body)}'`);
  return lines.join(" \\\n  ");
}

/** @param {string} accessKey @param {string} secret @param {string | null} model */
function python(accessKey, secret, model) {
  return [
    "python3 - <<'END'",
    "from izar_client import Client  # pip install ./clients/python",
    `client = Client("${accessKey}", "${secret}", "${endpoint()}")`,
    model ? `print(client.chat.complete(model="${model}", prompt="Hello", max_tokens=32))` : "print(client.models())",
    "END",
  ].join("\n");
}

/**
 * A language model that these scopes allow, preferably one that is ready.
 * @param {Policy[]} policies
 */
async function chatModel(policies) {
  /** @type {[Deployment[], Model[], Route[]]} */
  const [deployments, models, routes] = await Promise.all([list("deployments"), list("models"), allRoutes()]);
  const chatting = new Set(models.filter((model) => model.chats).map((model) => model.revision));
  const allowed = deployments.filter(
    ({ name, aliases, revision }) =>
      chatting.has(revision) &&
      policies.every((policy) => policy.models?.some((one) => one === name || aliases.includes(one)) ?? true),
  );
  const route = routes.find(
    ({ name, targets }) =>
      deployments.some((one) => targets.some((to) => to.deployment === one.name) && chatting.has(one.revision)) &&
      policies.every((policy) => policy.models?.includes(name) ?? true),
  );
  return (allowed.find((one) => one.ready > 0) ?? allowed.at(0) ?? route)?.name ?? null;
}
