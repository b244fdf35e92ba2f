// @ts-check
// The page of a project's own key: its quota, its models and its project's usage.

import { call } from "./api.js";
import { h } from "./dom.js";
import { address, examples, modelSnippets, readSnippets } from "./examples.js";
import { muted, panel } from "./parts.js";
import { quota, scope } from "./policy.js";
import { may, servedModels, withKey } from "./project-key.js";
import { date, number, t } from "./text.js";
import { report } from "./usage.js";
import { badge, meter, table } from "./views.js";

/** @param {State} state */
export const own = (state) =>
  withKey(state, [], (key) => {
    const usage = may(key, "usage")
      ? report(state, ["model", "key"], async (query) => {
          /** @type {{data: UsageLine[], incomplete?: UsageGap[]}} */
          const { data, incomplete } = await call("GET", `/v1/usage?${query}`);
          return { lines: data.map((line) => ({ ...line, tenant: key.tenant })), notes: new Map(), incomplete };
        })
      : {};
    const models = panel(
      () => servedModels(key),
      (rows) => [
        may(key, "models") &&
          table(t("Models"), { rows }, [
            [t("Name"), (row) => row.id, "wrap"],
            [t("State"), (row) => readiness(row.ready ?? row.available)],
            [t("Context"), (row) => number(row.max_model_len), "number"],
          ]),
        usingIt(rows.filter((row) => row.ready && may(key, "chat")).map((row) => row.id)),
      ],
    );
    return {
      fixed: [accounts(key), models.element, usage.fixed && h("h2", { class: "section" }, t("Usage")), usage.fixed],
      live: usage.live,
    };
  });

/** @param {boolean} [isReady] */
const readiness = (isReady) => (isReady === undefined ? "–" : badge(isReady ? "ready" : "not ready"));

/** @param {string[]} names The language models that are ready. */
function usingIt(names) {
  // The test model of `izar dev` makes a poor example.
  const model = names.find((name) => name !== "echo") ?? names.at(0);
  return h(
    "section",
    { class: "card stack" },
    h("div", { class: "row spread" }, h("h2", null, t("Call the API")), address()),
    examples(model ? modelSnippets("chat", model) : readSnippets("/v1/key")),
  );
}

/** @param {OwnKey} key */
function accounts(key) {
  /** @param {number | undefined} spent @param {number | null} limit */
  const used = (spent, limit) =>
    limit === null || spent === undefined ? number(spent) : meter(spent, limit, `${number(spent)} / ${number(limit)}`);
  /** @param {Spent | null} spent */
  const tokens = (spent) => (spent ? spent.prompt_tokens + spent.completion_tokens + spent.reserved_tokens : undefined);
  const element = table(t("Quota"), { rows: [key, key.project] }, [
    [t("Applies to"), (row) => [h("b", null, row === key ? t("This key") : t("The whole project")), muted(row.id)]],
    [t("Tokens today"), (row) => used(tokens(row.today), row.policy.tokens_per_day)],
    [t("Calls today"), (row) => used(row.today?.calls, row.policy.calls_per_day)],
    [t("Quota"), (row) => quota(row.policy)],
    [t("Scope"), (row) => scope(row.policy), "wrap"],
  ]);
  element.append(muted(t("Daily quotas reset on {0}.", date(key.resets_ms))));
  const budgets = key.budgets ?? [];
  return [
    element,
    budgets.length > 0 &&
      table(t("Monthly budget"), { rows: budgets }, [
        [t("Applies to"), (row) => h("b", null, row.of === "tenant" ? t("The whole tenant") : t("The whole project"))],
        [t("Tokens this month"), (row) => used(row.used ?? undefined, row.tokens_per_month)],
        [t("Quota"), (row) => t("{0} tokens a month", number(row.tokens_per_month))],
        [t("Resets"), (row) => date(row.resets_ms)],
      ]),
  ];
}
