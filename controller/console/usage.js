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

/**
 * @typedef {object} Usage
 * @property {UsageLine[]} lines
 * @property {Map<string, string>} notes Those of keys.
 * @property {Partial<Record<Dimension | "day", Map<string, string>>>} [displayNames]
 * @property {UsageGap[]} [incomplete]
 */

const REASONS = {
  dropped: t("An earlier version dropped old days to save memory."),
  restored: t("The site was restored from a backup."),
  other_site: t("The other site's usage has not arrived."),
  too_long: t("The report is too long. Show months, or choose a shorter period."),
};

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
    const answer = await get(`usage?stale=true&${query}`, SLOW_MS);
    for (const line of answer.usage) line.tenant ??= answer.tenants[line.project];
    return {
      lines: answer.usage,
      notes: new Map(keys?.map((key) => [key.id, key.note])),
      displayNames: {
        tenant: new Map(Object.entries(answer.tenant_names ?? {})),
        project: new Map(Object.entries(answer.project_names ?? {})),
      },
      incomplete: answer.incomplete,
    };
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
    data.show((loaded) => {
      const { lines, notes, displayNames, incomplete } = loaded;
      const by = dimensions[grouping.input.selectedIndex];
      const { chosen, groups, total, plots } = (summary ??= summarize(lines, [...only], by, period.days()));
      const estimated = chosen.reduce((sum, line) => sum + (line.estimated_tokens ?? 0), 0);
      const share = (/** @type {Spent} */ row) => (100 * tokens(row)) / (tokens(total) || 1);
      const note = (/** @type {UsageLine} */ row) => (by === "key" ? notes : displayNames?.[by])?.get(row[by]);
      const name = ["izar-usage", ...period.days().filter(Boolean), ...only.values()].join("_");
      /** @param {string} label @param {number | null} [value] */
      const tile = (label, value) =>
        h("div", { class: "card tile" }, h("span", null, label), h("b", null, count(value)));
      return [
        incomplete?.map((gap) => h("p", { class: "warning", role: "status" }, warning(gap))),
        h(
          "div",
          { class: "row toolbar" },
          button(t("Export totals (CSV)"), () => saveCsv(`${name}_by-${by}`, sheet(groups, NAMES[by], loaded))),
          button(period.isMonthly() ? t("Export each month (CSV)") : t("Export each day (CSV)"), () =>
            saveCsv(name, sheet(chosen, ["day", ...NAMES.key, "model"], loaded, period.isMonthly())),
          ),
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
          tile(t("Cached tokens in"), total.cached_tokens),
          estimated > 0 && tile(t("Estimated tokens"), estimated),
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
            by === "key" && [t("Project"), (row) => [row.project, muted(displayNames?.project?.get(row.project))], "wrap"],
            by === "project" && [t("Tenant"), (row) => [row.tenant, muted(displayNames?.tenant?.get(row.tenant))], "wrap"],
            [t("Share of tokens"), (row) => views.meter(share(row), 100, withUnit(share(row), "%"))],
            [t("Calls"), (row) => number(row.calls), "number"],
            [t("Tokens in"), (row) => number(row.prompt_tokens), "number"],
            [t("Tokens out"), (row) => number(row.completion_tokens), "number"],
            [t("Cached tokens in"), (row) => count(row.cached_tokens), "number"],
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
 * Two dates, either of which may be empty, and what one line covers.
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
  const intervals = [
    ["", t("Days")],
    ["month", t("Months")],
  ];
  const interval = choice(t("Interval"), intervals, "", { onchange: changeInterval });
  function changeInterval() {
    // Otherwise, a part of the first month would pass for its total.
    if (interval.read()) from.input.value = from.read().replace(/\d\d$/, "01");
    onchange();
  }
  function query() {
    if (to.read() && from.read() > to.read()) throw new Error(t("The period ends before it begins."));
    return `${new URLSearchParams(
      [
        ["from", from.read()],
        ["to", to.read()],
        ["by", interval.read()],
      ].filter(([, value]) => value),
    )}`;
  }
  const fields = [
    interval.element,
    from.element,
    to.element,
    preset(t("This month"), day(0, 1), day(1, 0)),
    preset(t("Last month"), day(-1, 1), day(0, 0)),
    preset(t("All time"), "", ""),
  ];
  return { fields, query, days: () => [from.read(), to.read()], isMonthly: () => interval.read() === "month" };
}

/** @param {UsageGap} gap */
const warning = ({ reason, from, to }) =>
  from
    ? t("Usage from {0} to {1} may be incomplete. {2}", from, to, REASONS[reason])
    : t("Usage up to {0} may be incomplete. {1}", to, REASONS[reason]);

/** @param {Spent} spent */
const tokens = (spent) => spent.prompt_tokens + spent.completion_tokens;

/** @param {number | null} [value] */
const count = (value) => (typeof value === "number" ? number(value) : t("unknown"));

/** @param {UsageLine[]} lines */
function sum(lines) {
  const total = { calls: 0, prompt_tokens: 0, completion_tokens: 0, reserved_tokens: 0 };
  for (const line of lines) {
    for (const name of COUNTS) total[name] += line[name];
  }
  const isKnown = lines.every((line) => typeof line.cached_tokens === "number");
  const cached = lines.reduce((all, line) => all + (line.cached_tokens ?? 0), 0);
  return { ...total, cached_tokens: isKnown ? cached : null };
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
 * Headings, rows and their total, which carries the warnings.
 * @param {UsageLine[]} rows
 * @param {(Dimension | "day")[]} names
 * @param {Usage} usage
 */
function sheet(rows, names, { notes, displayNames = {}, incomplete = [] }, isMonthly = false) {
  const named = names.filter((name) => name in displayNames);
  const headings = names.flatMap((name) =>
    name === "key" && notes.size > 0 ? [name, /** @type {const} */ ("note")] : [name],
  );
  const counts = (/** @type {Spent} */ spent) => COUNTS.map((name) => spent[name]);
  const total = sum(rows);
  return [
    [
      ...headings.map((name) => (name === "day" && isMonthly ? "month" : name)),
      ...COUNTS,
      ...named.map((name) => `${name}_name`),
      "incomplete",
      "cached_tokens",
    ],
    ...rows.map((row) => [
      ...headings.map((name) => (name === "note" ? (notes.get(row.key) ?? "") : row[name])),
      ...counts(row),
      ...named.map((name) => displayNames[name]?.get(row[name]) ?? ""),
      "",
      row.cached_tokens ?? "unknown",
    ]),
    [
      ...headings.map((_, i) => (i === 0 ? "total" : "")),
      ...counts(total),
      ...named.map(() => ""),
      incomplete.map(warning).join(" "),
      total.cached_tokens ?? "unknown",
    ],
  ];
}
