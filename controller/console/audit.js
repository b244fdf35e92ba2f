// @ts-check
// Searches and exports the audit trail, like `izar audit search` and `izar audit export`.

import { SLOW_MS, get } from "./api.js";
import { saveSigned } from "./audit-export.js";
import { KINDS, csvTable, rowTable, sumsByUser, userTable } from "./audit-rows.js";
import { button, form, h } from "./dom.js";
import { saveCsv } from "./export.js";
import { amount, filled, grid, more, text } from "./forms.js";
import { action, muted, panel } from "./parts.js";
import { localTime, number, t } from "./text.js";
import { userField } from "./users.js";

/** @typedef {Record<string, string>} Query */

/** The most rows of one call, and of a CSV file or a sum, which the browser holds in memory. */
const PAGE_LIMIT = 1_000;
const TOTAL_LIMIT = 100_000;
const PAGE_ROWS = 50;

/** A page reads on until it has enough rows that are not routine, in calls of this size and number. */
const SCAN_ROWS = 500;
const MAX_SCAN_CALLS = 10;
const BROWSING_FIELDS = ["since", "until", "limit", "stale"];
/** All that a signed export can be limited by. */
const SIGNED_FIELDS = ["since", "until", "tenant", "project", "stale"];
const ROUTINE_EVENTS = ["checkpoint", "refusals_counted"];
/** What the console asks by itself. Reads of texts, files, exports and backups are never routine. */
const ROUTINE_CALLS = [
  /^GET \/admin\/v1\/(?!audit\/(texts|export)|.*backup)/,
  /^POST \/admin\/v1\/(deployment-plan|download\/plan)$/,
  /^GET \/v1\/(key|models|usage)$/,
  /^GET \/v1\/(files|vector_stores)(?!.*\/content$)/,
];

/** The events that people look for most. Any other can be typed. */
const EVENTS = ["administered", "turn_opened", "called", "key_created", "key_revoked", "deployed", "erased"];

/** @param {State} state @returns {Page} */
export function audit(state) {
  const { site, partner } = state.site;
  const { since, until, day } = periodFields();
  const common = {
    event: text(t("Event"), "", { offers: [...KINDS.map((kind) => t(kind)), ...EVENTS] }),
    project: text(t("Project")),
    key: text(t("Key id")),
    deployment: text(t("Deployment")),
  };
  const rare = {
    tenant: text(t("Tenant")),
    user: userField(),
    actor: text(t("Administrator"), "", { placeholder: "alice, key-…" }),
    status: text(t("Status"), "", { placeholder: "429, 5xx" }),
    request: text(t("Request id")),
    site: text(t("Site"), "", { offers: partner ? [site, partner.site] : [site] }),
  };
  const filters = { since, until, ...common, ...rare };
  const limit = amount(t("Records per page"), PAGE_ROWS, { min: 1, max: PAGE_LIMIT });
  /** @param {Record<string, Setting>} settings @returns {Query} */
  function queryOf(settings) {
    const query = { ...filled(settings), stale: `${!state.site.leader}` };
    return withKind(/** @type {Query} */ (query));
  }

  /** The query of each page up to the one that is shown. */
  let pages = [queryOf({ ...filters, limit })];
  let showsSums = false;
  /** @param {Query[]} wanted */
  function show(wanted, asSums = false) {
    pages = wanted;
    showsSums = asSums;
    result.replace();
  }
  // A search for something must miss nothing, so only browsing leaves out the routine.
  const isBrowsing = () => Object.keys(pages[0]).every((name) => BROWSING_FIELDS.includes(name));
  let showsRoutine = false;
  function routineSwitch() {
    function toggle() {
      showsRoutine = !showsRoutine;
      show(pages.slice(0, 1));
    }
    return h(
      "div",
      { class: "row" },
      !showsRoutine && muted(t("Routine reads and checkpoints are hidden.")),
      button(showsRoutine ? t("Hide routine records") : t("Show all records"), toggle, { class: "small" }),
    );
  }
  async function load() {
    const query = pages[pages.length - 1];
    if (showsSums) return { rows: [], next: null, sums: sumsByUser(await allRows(query)) };
    return { ...(await onePage(query, isBrowsing() && !showsRoutine)), sums: null };
  }
  const result = panel(load, ({ rows, next, sums }) => [
    sums ? userTable(sums) : rowTable(rows, isBrowsing() && routineSwitch()),
    h(
      "div",
      { class: "row toolbar" },
      pages.length > 1 && button(t("Newer records"), () => show(pages.slice(0, -1))),
      next && button(t("Older records"), () => show([...pages, { ...pages[0], before: next }])),
    ),
  ]);

  /** @param {string} label @param {(query: Query) => Promise<number>} save Returns the number of records. */
  const exporting = (label, save) =>
    action(state, label, async () => {
      if (!asking.reportValidity()) return;
      state.notify(t("Exporting…"));
      state.notify(t("Records exported: {0}", number(await save(queryOf(filters)))));
    });
  const asking = form(
    { class: "card stack filters" },
    () => show([queryOf({ ...filters, limit })]),
    grid({ since, until, day }),
    grid(common),
    more(rare, t("More filters")),
    h(
      "div",
      { class: "row" },
      h("button", { class: "primary" }, t("Search")),
      button(t("Sum by end user"), () => asking.reportValidity() && show([queryOf(filters)], true)),
      exporting(t("Export matches (CSV)"), saveMatches),
      exporting(t("Export the period, signed"), (query) => saveSigned(checkedForSigning(query))),
      muted(t("Times are in {0}.", new Intl.DateTimeFormat().resolvedOptions().timeZone)),
      h("div", { class: "inline" }, limit.element),
    ),
  );
  // On a phone, the form would push the records off the first screen.
  const isPhone = matchMedia("(max-width: 760px)").matches;
  const folded = isPhone && h("details", { class: "toolbar" }, h("summary", null, t("Search and export")), asking);
  return { fixed: [folded || asking, result.element] };
}

/** Choosing a day sets the other two to its beginning and its end, in the browser's time zone. */
function periodFields() {
  const day = text(t("Day"), "", { type: "date", min: "1970-01-02", max: "9998-12-31" });
  const [since, until] = [t("From"), t("To")].map((label) => {
    const field = text(label, "", { type: "datetime-local", step: 1, min: "1970-01-02T00:00", max: "9999-01-01T00:00" });
    field.input.addEventListener("input", () => (day.input.value = ""));
    return { ...field, read: () => field.read() && new Date(field.read()).toISOString() };
  });
  day.input.addEventListener("input", () => {
    const isSet = day.read() && day.input.validity.valid;
    const noon = new Date(`${day.read()}T12:00`);
    since.input.value = isSet ? `${day.read()}T00:00` : "";
    until.input.value = isSet ? `${localTime(noon.setDate(noon.getDate() + 1)).slice(0, 10)}T00:00` : "";
  });
  return { since, until, day };
}

/**
 * The field for events also takes the word on a row's badge, in either language.
 * @param {Query} query
 * @returns {Query}
 */
function withKind(query) {
  const { event, ...others } = query;
  const kind = KINDS.find((one) => [one, t(one)].includes(event?.toLowerCase()));
  return kind ? { ...others, kind } : query;
}

/** @param {Query} query */
function checked(query) {
  // A secret must not end up in a URL.
  if (/sk-izar-|SK_/.test(Object.values(query).join())) throw new Error(t("Enter the key's id, not the key itself."));
  if (query.since > query.until) throw new Error(t("The period ends before it begins."));
  return query;
}

/**
 * Ignoring a filter would hand out more than the page shows.
 * @param {Query} query
 */
function checkedForSigning(query) {
  if (Object.keys(query).some((name) => !SIGNED_FIELDS.includes(name))) {
    throw new Error(t("A signed export takes only a period, a tenant and a project. Clear the other filters."));
  }
  return checked(query);
}

/**
 * @param {Query} query
 * @returns {Promise<{rows: AuditRow[], next: string | null}>}
 */
function fetchRows({ user, ...query }) {
  return get(`audit/rows?${new URLSearchParams(checked(query))}`, SLOW_MS, user ? { user } : undefined);
}

/**
 * The rows of one page, and where the next begins.
 * @param {Query} query
 * @param {boolean} hidesRoutine
 */
async function onePage(query, hidesRoutine) {
  const limit = Number(query.limit ?? PAGE_ROWS);
  /** @type {AuditRow[]} */
  const rows = [];
  for (let calls = 1; ; calls++) {
    const count = hidesRoutine ? SCAN_ROWS : limit - rows.length;
    const page = await fetchRows({ ...query, limit: `${count}` });
    rows.push(...page.rows.filter((row) => !(hidesRoutine && isRoutine(row))));
    if (rows.length > limit) return { rows: rows.slice(0, limit), next: oldestPosition(rows[limit - 1]) };
    if (!page.next || rows.length === limit || calls === MAX_SCAN_CALLS) return { rows, next: page.next };
    query = { ...query, before: page.next };
  }
}

/** An act's effects come before it, and a request's end after its opening. @param {AuditRow} row */
const oldestPosition = ({ actor, records }) => records[actor ? records.length - 1 : 0].position;

/** @param {AuditRow} row */
function isRoutine({ event, status, records }) {
  if (event !== "called") return ROUTINE_EVENTS.includes(event);
  return Number(status) < 400 && ROUTINE_CALLS.some((call) => call.test(Object(records[0].record.what).request));
}

/** @param {Query} query */
async function allRows(query) {
  /** @type {AuditRow[]} */
  const rows = [];
  for (;;) {
    const page = await fetchRows({ ...query, limit: `${PAGE_LIMIT}` });
    rows.push(...page.rows);
    if (rows.length > TOTAL_LIMIT) {
      throw new Error(
        t("More than {0} records match. Narrow the search, or use izar audit search --csv.", number(TOTAL_LIMIT)),
      );
    }
    if (!page.next) return rows;
    query = { ...query, before: page.next };
  }
}

/** @param {Query} query */
async function saveMatches(query) {
  const rows = await allRows(query);
  saveCsv("izar-audit", csvTable(rows));
  return rows.length;
}
