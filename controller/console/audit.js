// @ts-check
// Searches and exports the audit trail, like `izar audit search` and `izar audit export`.

import { SLOW_MS, get } from "./api.js";
import { saveSigned } from "./audit-export.js";
import { differences } from "./differences.js";
import { button, form, h } from "./dom.js";
import { saveCsv } from "./export.js";
import { amount, converted, filled, grid, moment, more, text } from "./forms.js";
import { summary } from "./messages.js";
import { action, muted, panel, preformatted } from "./parts.js";
import { localTime, number, t } from "./text.js";
import { userField } from "./users.js";
import { badge, table } from "./views.js";

/** @typedef {Record<string, string>} Query */

/** The most records of one call, and of a CSV file, which the browser holds in memory. */
const PAGE_LIMIT = 1_000;
const CSV_LIMIT = 100_000;
const PAGE_RECORDS = 50;

/** The API cannot leave records out, so the page reads on until it has enough, in calls of this size and number. */
const SCAN_RECORDS = 500;
const MAX_SCAN_CALLS = 10;
const BROWSING_FIELDS = ["since", "until", "limit", "stale"];
const ROUTINE_EVENTS = ["checkpoint", "envelope", "refusals_counted"];
/** What the console asks by itself. Reads of texts, exports and backups are never routine. */
const ROUTINE_CALLS = [
  /^GET \/admin\/v1\/(?!audit\/(texts|export)|.*backup)/,
  /^POST \/admin\/v1\/(deployment-plan|download\/plan)$/,
  /^GET \/v1\/(key|models|usage|files|vector_stores)$/,
];

/** The events that people look for most. Any other can be typed. */
const EVENTS = [
  "administered",
  "turn_opened",
  "turn_closed",
  "called",
  "key_created",
  "key_revoked",
  "deployed",
  "erased",
];
const COLUMNS = /** @type {const} */ ([
  "site",
  "seq",
  "event",
  "request",
  "project",
  "key",
  "address",
  "status",
  "summary",
  "user",
  "route",
  "provider",
  "sent_to",
  "guard",
]);

/** @param {State} state @returns {Page} */
export function audit(state) {
  const time = (/** @type {string} */ label) => converted(moment(label), (ms) => ms && new Date(ms).toISOString());
  const period = { since: time(t("From")), until: time(t("To")) };
  const { site, partner } = state.site;
  const common = {
    ...period,
    event: text(t("Event"), "", { offers: EVENTS }),
    project: text(t("Project")),
    key: text(t("Key id")),
  };
  const rare = {
    user: userField(),
    actor: text(t("Administrator"), "", { placeholder: "alice, key-…" }),
    status: text(t("Status"), "", { placeholder: "429, 5xx" }),
    request: text(t("Request id")),
    site: text(t("Site"), "", { offers: partner ? [site, partner.site] : [site] }),
  };
  const filters = { ...common, ...rare };
  const limit = amount(t("Records per page"), PAGE_RECORDS, { min: 1, max: PAGE_LIMIT });
  /** @param {Record<string, Setting>} settings @returns {Query} */
  const queryOf = (settings) => ({ ...filled(settings), stale: `${!state.site.leader}` });

  /** The query of each page up to the one that is shown. */
  let pages = [queryOf({ ...filters, limit })];
  /** @param {Query[]} wanted */
  function show(wanted) {
    pages = wanted;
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
  const result = panel(
    () => (isBrowsing() && !showsRoutine ? searchNotable : search)(pages[pages.length - 1]),
    ({ records, before }) => [
      recordTable(records, isBrowsing() && routineSwitch()),
      h(
        "div",
        { class: "row toolbar" },
        pages.length > 1 && button(t("Newer records"), () => show(pages.slice(0, -1))),
        before && button(t("Older records"), () => show([...pages, { ...pages[0], before }])),
      ),
    ],
  );

  /** @param {string} label @param {() => Promise<number>} save Returns the number of records. */
  const exporting = (label, save) =>
    action(state, label, async () => {
      if (!asking.reportValidity()) return;
      state.notify(t("Exporting…"));
      state.notify(t("Records exported: {0}", number(await save())));
    });
  const asking = form(
    { class: "card stack filters" },
    () => show([queryOf({ ...filters, limit })]),
    grid(common),
    more(rare, t("More filters")),
    h(
      "div",
      { class: "row" },
      h("button", { class: "primary" }, t("Search")),
      exporting(t("Export matches (CSV)"), () => saveMatches(queryOf(filters))),
      exporting(t("Export the period, signed"), () => saveSigned(checkedPeriod(queryOf(period)))),
      muted(t("Times are in {0}.", new Intl.DateTimeFormat().resolvedOptions().timeZone)),
      h("div", { class: "inline" }, limit.element),
    ),
  );
  // On a phone, the form would push the records off the first screen.
  const isPhone = matchMedia("(max-width: 760px)").matches;
  const folded = isPhone && h("details", { class: "toolbar" }, h("summary", null, t("Search and export")), asking);
  return { fixed: [folded || asking, result.element] };
}

/** @param {Query} query */
function checkedPeriod(query) {
  if (query.since > query.until) throw new Error(t("The period ends before it begins."));
  return query;
}

/**
 * One page, and where the next begins.
 * @param {Query} query
 */
async function search({ user, ...query }) {
  // A secret must not end up in a URL.
  if (/sk-izar-|SK_/.test(Object.values(query).join())) throw new Error(t("Enter the key's id, not the key itself."));
  checkedPeriod(query);
  /** @type {{records: AuditRecord[], is_full: boolean}} */
  const { records, is_full } = await get(
    `audit/records?${new URLSearchParams(query)}`,
    SLOW_MS,
    user ? { user } : undefined,
  );
  return { records, before: is_full && records[records.length - 1].position };
}

/**
 * The same without routine records.
 * @param {Query} query
 */
async function searchNotable(query) {
  const limit = Number(query.limit ?? PAGE_RECORDS);
  /** @type {AuditRecord[]} */
  const records = [];
  for (let calls = 1; ; calls++) {
    const page = await search({ ...query, limit: `${SCAN_RECORDS}` });
    records.push(...page.records.filter((record) => !isRoutine(record)));
    if (records.length > limit) return { records: records.slice(0, limit), before: records[limit - 1].position };
    if (!page.before || calls === MAX_SCAN_CALLS) return { records, before: page.before };
    query = { ...query, before: page.before };
  }
}

/** @param {AuditRecord} entry */
function isRoutine({ event, status, record }) {
  if (event !== "called") return ROUTINE_EVENTS.includes(event);
  return Number(status) < 400 && ROUTINE_CALLS.some((call) => call.test(Object(record.what).request));
}

/** @param {Query} query */
async function saveMatches(query) {
  const rows = [];
  for (;;) {
    const { records, before } = await search({ ...query, limit: `${PAGE_LIMIT}` });
    rows.push(...records.map(csvRow));
    if (rows.length > CSV_LIMIT) {
      throw new Error(
        t("More than {0} records match. Narrow the search, or use izar audit search --csv.", number(CSV_LIMIT)),
      );
    }
    if (!before) break;
    query = { ...query, before };
  }
  saveCsv("izar-audit", [["time", ...COLUMNS], ...rows]);
  return rows.length;
}

/** @param {AuditRecord} record */
function csvRow(record) {
  const changed = differences(record.differences).join(", ");
  const project = record.project ?? record.changed_project ?? null;
  const described = { ...record, project, summary: changed ? `${record.summary}: ${changed}` : record.summary };
  return [localTime(record.at_ms), ...COLUMNS.map((name) => described[name])];
}

/**
 * Puts the records of each request together, oldest first.
 * @param {AuditRecord[]} records Newest first.
 */
function byRequest(records) {
  /** @type {Map<string | AuditRecord, AuditRecord[]>} */
  const rows = new Map();
  for (const record of records) {
    // An erasure names a request too, but is no part of it.
    const key = (/^(turn_|text$)/.test(record.event) && record.request) || record;
    rows.set(key, [record, ...(rows.get(key) ?? [])]);
  }
  return [...rows.values()];
}

/** What a row is about, in one word. @param {AuditRecord[]} row */
function category(row) {
  const status = Math.max(...row.map((one) => one.status ?? 0));
  if (status >= 500) return "failed";
  if (status >= 400 || Object(row[0].record.what).act?.refused) return "refused";
  if (/^(turn_|called$|text$)/.test(row[0].event)) return "request";
  return row[0].event === "administered" ? "change" : "event";
}

/** @param {AuditRecord[]} records @param {HTMLElement | false} tools */
function recordTable(records, tools) {
  /** @param {AuditRecord[]} row @param {(record: AuditRecord) => string | number | null} value */
  const each = (row, value) => [...new Set(row.map(value))].filter(Boolean).map((one) => h("div", null, one));
  /** @param {AuditRecord[]} row */
  const details = (row) =>
    h(
      "details",
      null,
      h(
        "summary",
        null,
        [...new Set(row.map(summary))].join(" → "),
        differences(row[0].differences).map((one) => h("div", null, h("b", null, one))),
      ),
      row.some((one) => one.event.startsWith("turn_")) && h("a", { href: `#requests/${row[0].request}` }, t("Explain")),
      row.map((one) => preformatted(JSON.stringify(one.record.what, null, 2))),
    );
  const element = table(
    t("Audit records"),
    { rows: byRequest(records) },
    [
      [
        t("Time"),
        (row) => [
          localTime(row[0].at_ms).replace("T", " "),
          muted(row.map((one) => `${one.site} #${one.seq}`).join(", ")),
        ],
        "stamp",
      ],
      [
        t("Event"),
        (row) => [
          badge(category(row)),
          muted(
            h(
              "code",
              null,
              each(row, (one) => one.event),
            ),
          ),
        ],
      ],
      [
        t("Project and key"),
        (row) => [
          each(row, (one) => one.project ?? one.changed_project ?? null),
          muted(
            h(
              "code",
              null,
              each(row, (one) => one.key),
            ),
          ),
        ],
      ],
      [t("Client address"), (row) => each(row, (one) => one.address)],
      [t("Status"), (row) => each(row, (one) => one.status), "number"],
      [t("Detail"), details, "text"],
    ],
    t("No record matches. Names must be spelled exactly."),
  );
  if (tools) element.firstElementChild?.append(tools);
  return element;
}
