// @ts-check
// The newest requests, and a search among those of the last week, like `izar turns list`.

import { SLOW_MS, get } from "./api.js";
import { button, form, h } from "./dom.js";
import { explain } from "./explain.js";
import { amount, converted, filled, grid, moment, text } from "./forms.js";
import { Loaded, listing, muted } from "./parts.js";
import { date, localTime, t } from "./text.js";
import { requestColumns, table } from "./views.js";

/** The newest matches that a search returns. */
const LIMIT = 200;

/**
 * The search goes on while one of its requests is explained, which opens the page anew.
 * @type {Selected | undefined}
 */
let sought;
addEventListener("hashchange", () => {
  if (!location.hash.startsWith("#requests")) sought = undefined;
});

/** @param {State} state @param {string} [id] @returns {Page} */
export function requests(state, id) {
  const chosen = selection(state, sought ?? {});
  const seconds = amount(t("Minimum duration (s)"), Number(sought?.min_duration_ms) / 1000 || null, {
    step: "any",
    max: 1e6,
  });
  const least = converted(seconds, (value) => Math.round(1000 * (value ?? 0)));
  /** @type {Loaded<Turns | undefined>} */
  const found = new Loaded(async () => sought && ask(state, "turns", { ...sought, limit: LIMIT }), state.redraw);
  function search() {
    sought = { ...chosen.read(), min_duration_ms: least.read() };
    found.replace();
  }
  function reset() {
    sought = undefined;
    state.reopen();
  }
  const asking = form(
    { class: "card stack filters" },
    search,
    grid({ ...chosen.settings, least }),
    h(
      "div",
      { class: "row" },
      h("button", { class: "primary" }, t("Search")),
      button(t("Show the newest"), reset),
      zone(),
    ),
  );
  const live = () => [
    sought
      ? found.show((turns) => turns && matches(state, turns))
      : table(t("Recent requests"), state.site.requests, requestColumns(), t("No recent requests.")),
    h("p", null, h("a", { href: "#history" }, t("Refused requests are counted in the history."))),
  ];
  return { fixed: [explain(id), asking], live };
}

/** Opens the page with a search. @param {Selected} values */
export function listRequests(values) {
  sought = { ...values, min_duration_ms: 0 };
  location.hash = "requests";
}

/**
 * The controls that choose a period, a model and a project.
 * @param {State} state
 * @param {Selected} first
 */
export function selection(state, first) {
  /** @type {Record<string, Setting>} */
  const settings = {
    since: moment(t("From")),
    until: moment(t("To")),
    model: text(t("Deployment"), "", { offers: state.site.deployments.rows.map((row) => row.name) }),
    project: text(t("Project")),
  };
  /** @param {Selected} values */
  function write(values) {
    for (const [name, value] of Object.entries(values)) {
      const input = settings[name]?.element.querySelector("input");
      if (input) input.value = typeof value === "number" ? localTime(value).slice(0, 19) : (value ?? "");
    }
  }
  write(first);
  return { settings, write, read: () => /** @type {Selected} */ (filled(settings)) };
}

export const zone = () => muted(t("Times are in {0}.", new Intl.DateTimeFormat().resolvedOptions().timeZone));

/** @param {State} state @param {string} path @param {Selected} values */
export async function ask(state, path, values) {
  if (Number(values.since) > Number(values.until)) throw new Error(t("The period ends before it begins."));
  const query = new URLSearchParams({ stale: `${!state.site.leader}` });
  for (const [name, value] of Object.entries(values)) {
    query.set(name, ["since", "until"].includes(name) ? new Date(Number(value)).toISOString() : `${value}`);
  }
  // A secret must not end up in a URL.
  if (/sk-izar-|SK_/.test(`${query}`)) throw new Error(t("Enter a name, not a key."));
  return get(`${path}?${query}`, SLOW_MS);
}

/** @param {State} state @param {Turns} found */
function matches(state, { turns, searched_since_ms }) {
  const earliest = searched_since_ms ?? (turns.length === LIMIT && turns[LIMIT - 1].arrived_ms);
  const what = {
    title: t("Matching requests"),
    rows: turns,
    words: (/** @type {Turn} */ row) => [row.deployment, row.project, row.key],
    empty: t("No record matches. Names must be spelled exactly."),
  };
  return [
    earliest &&
      h(
        "p",
        { class: "warning" },
        t("The list goes back to {0}. For older requests, choose an earlier end.", date(earliest)),
      ),
    listing(state, what, requestColumns(date)),
  ];
}
