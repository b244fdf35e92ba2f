// @ts-check
// The first page: whether all is well, which models serve and where, the traffic, and an empty cluster's next step.

import { briefTable, startingReplicas } from "./deployments.js";
import { button, h } from "./dom.js";
import { address } from "./examples.js";
import { icon } from "./icons.js";
import { loading, muted } from "./parts.js";
import { plot } from "./plot.js";
import { serve } from "./serve.js";
import { language, number, t } from "./text.js";
import { alertTable, controllers, lacks, sites } from "./views.js";

/** The Alerts and Models pages have the others. */
const ALERT_ROWS = 3;
const MODEL_ROWS = 6;
/** A quota that is used up does its job, and is no fault of the cluster. */
const QUOTA_RULE = "IzarQuotaNearlyUsed";

const PLOTS = [
  {
    title: t("Requests per second"),
    series: [
      [t("all"), "requests"],
      [t("errors"), "errors"],
      [t("refusals"), "refusals"],
    ],
  },
  {
    title: t("Time to first token (ms)"),
    series: [
      ["p50", "p50_ms"],
      ["p95", "p95_ms"],
    ],
  },
  { title: t("Tokens per second"), series: [[t("generated"), "tokens"]] },
  {
    title: t("Requests in progress"),
    series: [
      [t("running"), "running"],
      [t("queued"), "queued"],
    ],
  },
];

/** @param {State} state */
export function overview(state) {
  const { site } = state;
  const firing = site.alerts.rows.filter((alert) => alert.status === "firing");
  return [
    health(state),
    models(state),
    h("div", null, firing.length > 0 && alertTable(state, { rows: firing.slice(0, ALERT_ROWS) })),
    h(
      "div",
      { class: "pairs" },
      PLOTS.map((one) => plot(one, site, state.redraw)),
      controllers(site),
      sites(site),
    ),
    lacks(site),
  ];
}

/** The verdict, and the counts that it follows from. @param {State} state */
function health({ site, error }) {
  const { agents, workers, gpus } = site.counts;
  const outdated = site.deployments.rows.reduce((sum, row) => sum + (row.serving_outdated ?? 0), 0);
  const starting = startingReplicas(site);
  const isStarting = starting > 0 && workers[0] + outdated + starting >= workers[1];
  const quotas = site.alerts.rows.filter(({ rule, status }) => rule === QUOTA_RULE && status === "firing").length;
  const answering = site.controllers.filter((one) => one.state !== "unreachable").length;
  /** @param {string} label @param {string} page @param {number[]} count @param {(missing: string) => string} fault */
  const counted = (label, page, [fine, all], fault) => ({
    label,
    page,
    value: `${number(fine)} / ${number(all)}`,
    fault: fine < all && fault(number(all - fine)),
  });
  const tiles = [
    site.partner &&
      counted(t("Sites up"), "overview", [site.partner.connected ? 2 : 1, 2], () =>
        t("The other site is not connected."),
      ),
    counted(t("Controllers up"), "overview", [answering, site.controllers.length], (n) =>
      t("Controllers down: {0}.", n),
    ),
    counted(t("Agents connected"), "agents", agents, (n) => t("Agents disconnected: {0}.", n)),
    counted(t("Workers ready"), "models", [workers[0] + outdated, workers[1]], (n) =>
      isStarting ? "" : t("Workers not ready: {0}.", n),
    ),
    gpus[1] > 0 && counted(t("GPUs healthy"), "gpus", gpus, (n) => t("GPUs not healthy: {0}.", n)),
    {
      label: t("Alerts firing"),
      page: "alerts",
      value: number(site.firing),
      fault: site.firing > quotas && t("Alerts firing: {0}.", number(site.firing)),
    },
  ].flatMap((tile) => tile || []);
  const faults = [
    error && t("These figures are out of date."),
    !site.leader && t("There is no leader."),
    agents[1] === 0 && t("No agent is connected."),
    ...tiles.map((tile) => tile.fault),
  ].filter(Boolean);

  const { tone, symbol, title, text } = verdict(faults.join(language === "en" ? " " : ""), starting, quotas);
  return h(
    "section",
    { class: `card health ${tone}` },
    h("div", { class: "headline" }, symbol, h("div", null, h("h2", null, title), muted(text))),
    h(
      "div",
      { class: "tiles" },
      tiles.map(({ label, page, value, fault }) =>
        h("a", { class: fault ? "tile bad" : "tile", href: `#${page}` }, h("span", null, label), h("b", null, value)),
      ),
    ),
  );
}

/**
 * @param {string} faults
 * @param {number} starting How many replicas are starting.
 * @param {number} quotas How many alerts about quotas are firing.
 */
function verdict(faults, starting, quotas) {
  if (faults) return { tone: "bad", symbol: icon("attention"), title: t("The cluster needs attention"), text: faults };
  if (starting > 0) {
    const text = t("Workers starting: {0}. Everything else is up.", number(starting));
    return { tone: "noted", symbol: icon("cube"), title: t("Models are starting"), text };
  }
  const text =
    quotas > 0
      ? t("Every controller, agent and worker is up. Quotas that are low or used up: {0}.", number(quotas))
      : t("Every controller, agent and worker is up, and no alert is firing.");
  return { tone: "good", symbol: icon("good"), title: t("The cluster is healthy"), text };
}

/** @param {State} state */
function models(state) {
  // The last page's filter applies until the next refresh, and must not pass for an empty cluster.
  if (state.site.isFiltered) return loading(t("Loading…"));
  const { rows, total } = state.site.deployments;
  if (total === 0) return firstSteps(state);
  const element = briefTable(state, rows.slice(0, MODEL_ROWS));
  element.firstElementChild?.append(
    h("div", { class: "row" }, address(), state.roles.includes("system") && deployButton(state, "small")),
  );
  if (total > MODEL_ROWS) element.append(h("p", null, h("a", { href: "#models" }, t("All {0} models", number(total)))));
  return element;
}

/** @param {State} state */
function firstSteps(state) {
  /** @param {string} title @param {string} text */
  const step = (title, text) => h("li", null, h("b", null, title), muted(text));
  return h(
    "section",
    { class: "card welcome", "data-about": "welcome" },
    h("h2", null, t("Serve your first model")),
    h(
      "ol",
      { class: "guide" },
      step(t("Deploy"), t("Choose a model. Izar checks that it fits, downloads it and starts it.")),
      step(t("Try it"), t("Ask it a question in the playground.")),
      step(t("Connect"), t("Create an API key, and point any OpenAI client at the cluster.")),
    ),
    h(
      "div",
      { class: "row" },
      state.roles.includes("system")
        ? [
            deployButton(state, "primary"),
            h("a", { class: "button", href: "#models?tab=library" }, t("Use files on the controller")),
          ]
        : muted(t("Ask an administrator with the system role to deploy a model.")),
    ),
  );
}

/** @param {State} state @param {string} look */
const deployButton = (state, look) => button(t("Deploy a model"), () => serve(state), { class: look });
