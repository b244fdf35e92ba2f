// @ts-check
// Shows a new secret once, with code that uses it.

import { list, session } from "./api.js";
import { button, h } from "./dom.js";
import { examples, modelSnippets, pairSnippets, readSnippets } from "./examples.js";
import { copyable, inform, panel } from "./parts.js";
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
      const bearer = usable ? modelSnippets("chat", usable, key.key) : readSnippets(path, key.key);
      return [
        !model && allows(expected, "chat") && warning(t("No language model is deployed for this key.")),
        examples(key.access_key ? pairSnippets(key.access_key, key.key, usable) : bearer),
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
        isPending(key.policy) && t("It works once an auditor has approved it under API keys."),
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

/**
 * A language model that these scopes allow, preferably one that is ready, and then not the test model.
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
  const tests = new Set(models.filter((model) => model.architecture === "echo").map((model) => model.revision));
  allowed.sort((a, b) => Number(tests.has(a.revision)) - Number(tests.has(b.revision)));
  return (allowed.find((one) => one.ready > 0) ?? allowed.at(0) ?? route)?.name ?? null;
}
