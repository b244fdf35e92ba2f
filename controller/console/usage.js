// @ts-check
// Usage over a range of days: totals, plots, and CSV for chargeback.

import { SLOW_MS, get, list } from "./api.js";
import { bars } from "./bars.js";
import { button, h } from "./dom.js";
import { saveCsv } from "./export.js";
import { choice, text } from "./forms.js";
import { Loaded, listing, muted } from "./parts.js";
import { localTime, number, t, withUnit } from "./text.js";
import * as views from "./views.js";

/** @typedef {{lines: UsageLine[], notes: Map<string, string>}} Usage The notes are those of keys. */

/** @type {(keyof Spent)[]} */
const COUNTS = ["calls", "prompt_tokens", "completion_tokens", "reserved_tokens"];
const LABELS = { tenant: t("Tenant"), project: t("Project"), key: t("Key"), model: t("Model") };
/**
 * The columns that name a group.
 * @type {Record<Dimension, Dimension[]>}
 */
const NAMES = {
  tenant: ["tenant"],
  project: ["tenant", "project"],
  key: ["tenant", "project", "key"],
  model: ["model"],
};

/** @param {State} state @returns {Page} */
export function usage(state) {
  /** @type {Key[] | undefined} */
  let keys;
  const { fixed, live } = report(state, ["project", "tenant", "key", "model"], async (query) => {
    keys ??= await list("keys");
    /** @type {{usage: UsageLine[], tenants: Record<string, string>}} */
    const { usage: lines, tenants } = await get(`usage?stale=true&${query}`, SLOW_MS);
    for (const line of lines) line.tenant = tenants[line.project];
    return { lines, notes: new Map(keys?.map((key) => [key.id, key.note])) };
  });
  return { fixed, live: () => [live?.(), views.usage(state)] };
}

/**
 * @param {State} state
 * @param {Dimension[]} dimensions
 * @param {(query: string) => Promise<Usage>} load
 * @returns {Page}
 */
export function report(state, dimensions, load) {
  /**
   * Only lines with these values count.
   * @type {Map<Dimension, string>}
   */
  const only = new Map();
  /**
   * Adding up a year of lines takes too long for every redraw.
   * @type {ReturnType<typeof summarize> | undefined}
   */
  let summary;
  function update() {
    summary = undefined;
    state.redraw();
  }
  const period = range(() => data.replace());
  const grouping = choice(
    t("Group by"),
    dimensions.map((one) => [one, LABELS[one]]),
    dimensions[0],
    { onchange: update },
  );
  const data = new Loaded(async () => load(period.query()), update);

  /** @param {Dimension} by @param {string} name */
  function narrow(by, name) {
    only.set(by, name);
    const finer = { tenant: "project", project: "key", key: "model", model: dimensions.find((one) => one !== "model") };
    grouping.input.value = finer[by] ?? by;
    update();
  }

  const live = () =>
    data.show(({ lines, notes }) => {
      const by = dimensions[grouping.input.selectedIndex];
      const { chosen, groups, total, plots } = (summary ??= summarize(lines, [...only], by, period.days()));
      const share = (/** @type {Spent} */ row) => (100 * tokens(row)) / (tokens(total) || 1);
      const note = (/** @type {UsageLine} */ row) => (by === "key" ? notes.get(row.key) : "");
      const name = ["izar-usage", ...period.days().filter(Boolean), ...only.values()].join("_");
      /** @param {string} label @param {number} value */
      const tile = (label, value) =>
        h("div", { class: "card tile" }, h("span", null, label), h("b", null, number(value)));
      return [
        h(
          "div",
          { class: "row toolbar" },
          button(t("Export totals (CSV)"), () => saveCsv(`${name}_by-${by}`, sheet(groups, NAMES[by], notes))),
          button(t("Export each day (CSV)"), () => saveCsv(name, sheet(chosen, ["day", ...NAMES.key, "model"], notes))),
          [...only].map(([one, value]) =>
            button(`${LABELS[one]}: ${value} ✕`, () => only.delete(one) && update(), { "aria-pressed": "true" }),
          ),
        ),
        h(
          "div",
          { class: "tiles" },
          tile(t("Calls"), total.calls),
          tile(t("Tokens in"), total.prompt_tokens),
          tile(t("Tokens out"), total.completion_tokens),
        ),
        h(
          "div",
          { class: "pairs" },
          plots.map((plot) => plot.cloneNode(true)),
        ),
        listing(
          state,
          {
            title: t("Totals"),
            rows: groups,
            words: (row) => [row[by], note(row)],
            empty: t("Nothing was used in this period."),
          },
          [
            [
              LABELS[by],
              (row) => [button(row[by], () => narrow(by, row[by]), { class: "link" }), muted(note(row))],
              "wrap",
            ],
            by === "key" && [t("Project"), (row) => row.project],
            by === "project" && [t("Tenant"), (row) => row.tenant],
            [t("Share of tokens"), (row) => views.meter(share(row), 100, withUnit(share(row), "%"))],
            [t("Calls"), (row) => number(row.calls), "number"],
            [t("Tokens in"), (row) => number(row.prompt_tokens), "number"],
            [t("Tokens out"), (row) => number(row.completion_tokens), "number"],
          ],
        ),
      ];
    });
  const fixed = h(
    "section",
    { class: "card stack" },
    h("div", { class: "row bottom" }, grouping.element, period.fields),
    muted(t("Days follow each tenant's time zone. Choose a name under Totals to see only its usage.")),
  );
  return { fixed, live };
}

/**
 * Two dates, either of which may be empty.
 * @param {() => void} onchange
 */
function range(onchange) {
  const now = new Date();
  /** @param {number} months From this one. @param {number} date */
  const day = (months, date) =>
    localTime(new Date(now.getFullYear(), now.getMonth() + months, date).getTime()).slice(0, 10);
  const options = { type: "date", max: "9999-12-31", onchange };
  const [from, to] = [text(t("From"), day(0, now.getDate() - 29), options), text(t("To"), "", options)];
  /** @param {string} label @param {string} first @param {string} last */
  const preset = (label, first, last) =>
    button(label, () => {
      [from.input.value, to.input.value] = [first, last];
      onchange();
    });
  function query() {
    if (to.read() && from.read() > to.read()) throw new Error(t("The period ends before it begins."));
    return `${new URLSearchParams(
      [
        ["from", from.read()],
        ["to", to.read()],
      ].filter(([, value]) => value),
    )}`;
  }
  const fields = [
    from.element,
    to.element,
    preset(t("This month"), day(0, 1), day(1, 0)),
    preset(t("Last month"), day(-1, 1), day(0, 0)),
    preset(t("All time"), "", ""),
  ];
  return { fields, query, days: () => [from.read(), to.read()] };
}

/** @param {Spent} spent */
const tokens = (spent) => spent.prompt_tokens + spent.completion_tokens;

/** @param {Spent[]} lines */
function sum(lines) {
  const total = { calls: 0, prompt_tokens: 0, completion_tokens: 0, reserved_tokens: 0 };
  for (const line of lines) {
    for (const count of COUNTS) total[count] += line[count];
  }
  return total;
}

/**
 * @param {UsageLine[]} lines Oldest first.
 * @param {[Dimension, string][]} only
 * @param {Dimension} by
 * @param {string[]} days
 */
function summarize(lines, only, by, [from, to]) {
  const chosen = lines.filter((line) => only.every(([one, value]) => line[one] === value));
  /** @type {Map<string, UsageLine[]>} */
  const parts = new Map();
  for (const line of chosen) {
    if (!parts.has(line[by])) parts.set(line[by], []);
    parts.get(line[by])?.push(line);
  }
  const groups = [...parts.values()].map((part) => ({ ...part[0], ...sum(part), name: part[0][by], lines: part }));
  groups.sort((a, b) => tokens(b) - tokens(a));
  const span = chosen.length > 0 && [from || chosen[0].day, to || chosen[chosen.length - 1].day];
  const plots = span
    ? [bars(t("Tokens"), groups, span, tokens), bars(t("Calls"), groups, span, (line) => line.calls)]
    : [];
  return { chosen, groups, total: sum(groups), plots };
}

/**
 * Headings, rows and their total.
 * @param {UsageLine[]} rows
 * @param {(Dimension | "day")[]} names
 * @param {Usage["notes"]} notes
 */
function sheet(rows, names, notes) {
  const headings = names.flatMap((name) =>
    name === "key" && notes.size > 0 ? [name, /** @type {const} */ ("note")] : [name],
  );
  const counts = (/** @type {Spent} */ spent) => COUNTS.map((count) => spent[count]);
  return [
    [...headings, ...COUNTS],
    ...rows.map((row) => [
      ...headings.map((name) => (name === "note" ? (notes.get(row.key) ?? "") : row[name])),
      ...counts(row),
    ]),
    [...headings.map((_, i) => (i === 0 ? "total" : "")), ...counts(sum(rows))],
  ];
}
