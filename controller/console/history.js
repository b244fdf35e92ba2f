// @ts-check
// A week of traffic by model and project, with the changes of deployments and routes, like `izar history`.

import { differences } from "./differences.js";
import { button, form, h } from "./dom.js";
import { grid } from "./forms.js";
import { Loaded, muted } from "./parts.js";
import { plot } from "./plot.js";
import { ask, listRequests, selection, zone } from "./requests.js";
import { date, duration, language, latency, number, t, withUnit } from "./text.js";
import { table } from "./views.js";
import { CODES } from "./zh-CN-codes.js";

const HOUR_MS = 3_600_000;
/** The rows that a table shows at first. */
const ROWS = 10;

/** @param {State} state @returns {Page} */
export function history(state) {
  const chosen = selection(state, {});
  const load = () => /** @type {Promise<TrafficReport>} */ (ask(state, "history", chosen.read()));
  const report = new Loaded(load, state.redraw);
  /** @param {Selected} values */
  function choose(values) {
    chosen.write(values);
    report.replace();
  }
  /** @param {string} label @param {number} hours */
  const last = (label, hours) =>
    button(label, () => choose({ since: state.site.now_ms - hours * HOUR_MS, until: null }));
  const asking = form(
    { class: "card stack filters" },
    report.replace,
    grid(chosen.settings),
    h(
      "div",
      { class: "row" },
      h("button", { class: "primary" }, t("Search")),
      last(t("Last hour"), 1),
      last(t("Last day"), 24),
      last(t("Last week"), 7 * 24),
      button(t("List these requests"), () => listRequests(chosen.read())),
      zone(),
    ),
  );

  const expanded = new Set();
  /** @template Row @param {string} title @param {{rows: Row[], total?: number}} all @param {Column<Row>[]} columns */
  function firstRows(title, { rows, total = rows.length }, columns) {
    if (expanded.has(title) || rows.length <= ROWS) return table(title, { rows, total }, columns);
    const element = table(title, { rows: rows.slice(0, ROWS) }, columns);
    element.append(button(t("Show more"), () => expanded.add(title) && state.redraw()));
    return element;
  }
  /** @param {TrafficReport} shown */
  const draw = (shown) => [
    !shown.is_complete &&
      h(
        "p",
        { class: "banner" },
        t("Some requests are missing: this controller is still reading the audit trail, or lacks a part of it."),
      ),
    h(
      "p",
      { class: "muted" },
      t(
        "Each point covers {0}, and dashed lines mark changes. The figures are for the whole period, or for the time that you point at.",
        duration(shown.step_ms),
      ),
      shown.is_folded && [" ", t("In the busiest hours, quiet projects or models are counted together as others.")],
    ),
    h("div", { class: "pairs" }, plots(shown, state.redraw)),
    firstRows(t("Changes of deployments and routes"), { rows: shown.changes }, changeColumns(choose)),
    firstRows(
      t("By project"),
      shown.projects,
      shareColumns(t("Project"), (project) => choose({ project })),
    ),
    firstRows(
      t("By model"),
      shown.models,
      shareColumns(t("Deployment"), (model) => choose({ model })),
    ),
    firstRows(t("Refusals by cause"), { rows: causes(shown.total) }, [
      [t("Reason"), ([code]) => cause(code), "text"],
      [t("Refused"), ([, count]) => number(count), "number"],
    ]),
  ];
  return { fixed: asking, live: () => report.show(draw) };
}

/** @param {TrafficReport} report @param {() => void} redraw */
export function plots({ steps, total, since_ms, until_ms, step_ms, changes }, redraw) {
  // A point is drawn in the middle of its step, so that a change's mark is on the right side of it.
  const points = steps.map((step, i) => ({
    ...step,
    hit_percent: hitPercent(step),
    from_ms: step.at_ms,
    at_ms: (step.at_ms + (steps[i + 1]?.at_ms ?? until_ms)) / 2,
  }));
  const current = { ...total, hit_percent: hitPercent(total) };
  const period = { spanMs: Math.max(1, until_ms - since_ms), stepMs: step_ms, marks: changes.map((one) => one.at_ms) };
  const quantiles = (/** @type {string} */ name) => ["p50", "p95"].map((share) => [share, `${name}_${share}_ms`]);
  return [
    {
      title: t("Requests"),
      series: [
        [t("all"), "requests"],
        [t("errors"), "failed"],
        [t("refusals"), "refused"],
      ],
    },
    { title: t("Time to first token (ms)"), series: quantiles("first_token") },
    {
      title: t("Tokens per second"),
      series: [
        [t("generated"), "tokens_per_s"],
        [t("per answer, p50"), "answer_tokens_per_s_p50"],
      ],
    },
    { title: t("Time in the queue (ms)"), series: quantiles("wait") },
    { title: t("Prefix cache hit rate (%)"), series: [[t("of prompt tokens"), "hit_percent"]] },
  ].map((one) => plot(one, { points, current, now_ms: until_ms }, redraw, period));
}

/** @param {(values: Selected) => void} choose @returns {Column<ServingChange>[]} */
function changeColumns(choose) {
  const around = (/** @type {number} */ ms) => choose({ since: ms - 2 * HOUR_MS, until: ms + 2 * HOUR_MS });
  return [
    [t("Time"), (row) => date(row.at_ms)],
    [t("Name"), (row) => [row.name, row.kind === "route" && muted(t("Route"))], "wrap"],
    [t("What changed"), (row) => differences(row.differences).map((one) => h("div", null, one)), "text"],
    [t("Administrator"), (row) => row.actor ?? t("autoscaling"), "wrap"],
    [t("Actions"), (row) => button(t("Zoom in"), () => around(row.at_ms)), "actions"],
  ];
}

/** @param {string} heading @param {(name: string) => void} choose @returns {Column<Share>[]} */
function shareColumns(heading, choose) {
  /** @param {Share} row */
  function named({ name }) {
    if (!name || name === "(others)") return muted(name ? t("others") : t("not known"));
    return button(name, () => choose(name), { class: "link" });
  }
  return [
    [heading, named, "wrap"],
    [t("Requests"), (row) => number(row.requests), "number"],
    [t("Refused"), (row) => number(row.refused), "number"],
    [t("Errors"), (row) => number(row.failed), "number"],
    [t("Queue, p95"), (row) => latency(row.wait_p95_ms), "number"],
    [t("First token, p50"), (row) => latency(row.first_token_p50_ms), "number"],
    [t("First token, p95"), (row) => latency(row.first_token_p95_ms), "number"],
    [t("Tokens out"), (row) => number(row.tokens), "number"],
    [t("Tokens/s, p50"), (row) => number(row.answer_tokens_per_s_p50), "number"],
    [t("Prefix hits"), (row) => withUnit(hitPercent(row), "%"), "number"],
  ];
}

/** @param {Figures} figures */
function hitPercent({ prefix_cache_hit_rate: rate }) {
  return typeof rate === "number" ? 100 * rate : null;
}

/** @param {Figures} figures */
const causes = ({ refusals }) => Object.entries(refusals).sort((a, b) => b[1] - a[1]);

/** @param {string} code */
const cause = (code) => [h("code", null, code), language === "zh-CN" && muted(CODES[code]?.split("。", 1))];
