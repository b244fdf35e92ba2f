// @ts-check
// Shows the rows of the audit trail: as a table, as CSV with the columns of `izar audit search`, and summed by end user.

import { differences } from "./differences.js";
import { h } from "./dom.js";
import { summary } from "./messages.js";
import { muted, preformatted } from "./parts.js";
import { localTime, number, t } from "./text.js";
import { badge, table } from "./views.js";

/** @typedef {{project: string | null, user: string | null, requests: number, tokens: AuditTokens}} UserSum */

export const KINDS = ["request", "refused", "failed", "change", "read", "event"];
const COUNTS = /** @type {const} */ (["prompt_tokens", "cached_tokens", "completion_tokens"]);
/** Enough digits of an end user's digest to tell users apart. */
const USER_DIGITS = 12;

/** @param {AuditRow[]} rows @param {HTMLElement | false} tools */
export function rowTable(rows, tools) {
  /** @param {Child} content */
  const code = (content) => content && muted(h("code", null, content));
  const element = table(
    t("Audit records"),
    { rows },
    [
      [t("Time"), (row) => [localTime(row.at_ms).replace("T", " "), muted(`${row.site} #${row.seq}`)], "stamp"],
      [t("Event"), (row) => [badge(row.kind), code(row.records.map((one) => h("div", null, one.event)))]],
      [t("Project and key"), (row) => [row.project, code(row.key), row.address && muted(row.address)], "wrap"],
      [t("Model and end user"), (row) => [row.model, code(row.user?.slice(0, USER_DIGITS))], "wrap"],
      [t("Status"), (row) => row.status, "number"],
      [t("Tokens"), (row) => row.tokens && tokenLines(row.tokens), "number"],
      [t("Detail"), details, "text"],
    ],
    t("No record matches. Names must be spelled exactly."),
  );
  if (tools) element.firstElementChild?.append(tools);
  return element;
}

/** @param {AuditRow[]} rows */
export function sumsByUser(rows) {
  /** @type {Map<string, UserSum>} */
  const sums = new Map();
  for (const { project, user, tokens } of rows.filter((row) => row.model)) {
    const none = { prompt_tokens: 0, cached_tokens: 0, completion_tokens: 0 };
    const sum = sums.get(`${project} ${user}`) ?? { project, user, requests: 0, tokens: none };
    sums.set(`${project} ${user}`, sum);
    sum.requests += 1;
    for (const name of COUNTS) sum.tokens[name] += tokens?.[name] ?? 0;
  }
  /** @param {UserSum} sum */
  const used = ({ tokens }) => tokens.prompt_tokens + tokens.completion_tokens;
  return [...sums.values()].sort((a, b) => used(b) - used(a));
}

/** @param {UserSum[]} rows */
export const userTable = (rows) =>
  table(
    t("Sum by end user"),
    { rows },
    [
      [t("Project"), (row) => row.project],
      [t("End user"), (row) => (row.user ? h("code", null, row.user) : t("not set"))],
      [t("Requests"), (row) => number(row.requests), "number"],
      [t("Tokens"), (row) => tokenLines(row.tokens), "number"],
    ],
    t("No record matches. Names must be spelled exactly."),
  );

/**
 * The names of the columns, and then the rows.
 * @param {AuditRow[]} rows
 */
export function csvTable(rows) {
  const columns = [
    ...["time", "kind", "request", "project", "key", "user", "model", "status", ...COUNTS, "actor", "target"],
    ...["summary", "address", "route", "provider", "sent_to", "guard", "site", "seq", "event"],
  ];
  /** @param {AuditRow} row */
  function cells(row) {
    const changed = differences(row.records[0].differences).join(", ");
    const said = described(row).map((one) => one.summary);
    /** @type {Record<string, any>} */
    const fields = {
      ...row.records[0],
      ...row,
      ...row.tokens,
      time: localTime(row.at_ms),
      target: row.target && `${row.target.kind} ${row.target.name}`,
      summary: said.join(" -> ") + (changed && `: ${changed}`),
    };
    return columns.map((name) => fields[name]);
  }
  return [columns, ...rows.map(cells)];
}

/** An act already says what its effects say. @param {AuditRow} row */
const described = ({ actor, records }) => (actor ? records.slice(0, 1) : records);

/** @param {AuditTokens} tokens */
const tokenLines = (tokens) =>
  [
    t("prompt {0}", number(tokens.prompt_tokens)),
    t("cached {0}", number(tokens.cached_tokens)),
    t("answer {0}", number(tokens.completion_tokens)),
  ].map((line) => h("div", null, line));

/** @param {AuditRow} row */
function details(row) {
  const { target, records } = row;
  return h(
    "details",
    null,
    h(
      "summary",
      null,
      described(row).map(summary).join(" → "),
      target && h("div", null, h("b", null, targetName(target))),
      differences(records[0].differences).map((one) => h("div", null, h("b", null, one))),
    ),
    row.event.startsWith("turn_") && h("a", { href: `#requests/${row.request}` }, t("Explain")),
    records.map((one) => preformatted(JSON.stringify(one.record.what, null, 2))),
  );
}

/** @param {ChangeTarget} target */
function targetName({ kind, name }) {
  /** @type {Record<string, string>} */
  const nouns = {
    tenant: t("Tenant"),
    project: t("Project"),
    key: t("Key"),
    model: t("Model"),
    deployment: t("Deployment"),
    route: t("Route"),
    agent: t("Agent"),
    controller: t("Controller"),
    hold: t("Legal hold"),
  };
  return `${nouns[kind]} ${name}`;
}
