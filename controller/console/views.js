// The pages that show the site. Each is a function from the state of main.js to elements.

import { change } from "./api.js";
import { button, confirm, field, h, help, linked, told } from "./dom.js";
import { icon } from "./icons.js";
import { reworded } from "./messages.js";
import { date, duration, gibibytes, number, pick, size, t, time, withUnit } from "./text.js";

/** The maximum, which sets no limit: the drain cuts no answer, like `izar agents drain` without `--within`. */
const DRAIN_MS = 86_400_000;

const GOOD = ["leader", "follower", "connected", "ready", "healthy", "finished", "resolved", "active", "fits", "yes"];
const BAD = ["unreachable", "disconnected", "agent_away", "backoff", "quarantined", "failed", "abandoned", "firing", "too large", "no", "lacking", "unavailable"];
const NEUTRAL = ["running", "cancelled", "silenced", "unknown", "this site", "revoked", "hosted", "away", "retired", "not needed", "asleep", "stopped", "request", "read", "event"];
const NOTED = ["change", "starting", "updating", "one replica fits", "downloaded, not deployed"];
/** States whose names in the API are not the ones that people read. */
const NAMES = { agent_away: "agent disconnected", backoff: "back-off" };

/** A state as a word with a colour. */
export function badge(state) {
  const tones = { good: GOOD, bad: BAD, neutral: NEUTRAL, noted: NOTED };
  const tone = Object.keys(tones).find((name) => tones[name].includes(state)) ?? "warn";
  return h("span", { class: `badge ${tone}` }, t(NAMES[state] ?? state));
}

export const meter = (value, max, label) =>
  h("span", { class: "gauge" }, h("progress", { value: value ?? 0, max, "aria-hidden": "true" }), label);

/** What stands in place of content that does not exist yet. @param {string} text */
export const empty = (text) => h("div", { class: "empty" }, icon("tray"), h("p", null, linked(text)));

/**
 * A table. A column is a heading, a function that returns the cell, and optionally a class.
 * @template Row @param {string} title @param {{rows: Row[], total?: number}} content @param {Column<Row>[]} columns
 */
export function table(title, { rows, total = rows.length }, columns, none = t("Nothing to show.")) {
  const shown = columns.filter(Boolean);
  const cells = (row) => shown.map(([name, cell, kind]) => h("td", { class: kind, "data-name": name }, cell(row)));
  const note = total > rows.length && t("{0} of {1}. Use the filter to find the others.", rows.length, number(total));
  return h("section", { class: "card" },
    h("div", { class: "row spread" }, h("h2", null, title), note && h("span", { class: "muted" }, note)),
    rows.length === 0
      ? empty(none)
      : h("div", { class: "scroll", tabindex: 0 }, h("table", null,
          h("thead", null, h("tr", null, shown.map(([name, , kind]) => h("th", { class: kind }, name)))),
          h("tbody", null, rows.map((row) => h("tr", { "data-about": about(row) }, cells(row)))))));
}

/** Tells rows apart. When they change places, a focused or pressed button must not become another row's. */
const about = (row) => JSON.stringify(row.id ?? [row.name, row.revision, row.worker, row.agent, row.project, row.rule, row.subject]);

/** A button that asks before it changes something, and then updates the page. */
function action(state, question, act) {
  return button(question.verb, () => confirm(question, (values) => act(values).then(state.refresh)));
}

export function controllers(site) {
  return table(t("Controllers"), { rows: site.controllers }, [
    [t("Name"), (row) => row.node],
    [t("State"), (row) => badge(row.state)],
    [t("Version"), (row) => row.version],
    [t("Requests"), (row) => number(row.running), "number"],
  ]);
}

/** A row's detail in the reader's language. A figure, such as "p95 120 ms", needs no translation. */
export function cause(message) {
  // An agent's own words for this read like a second download.
  const [, percent, mb] = /(?:^|fetching; )model files: (\d+) % of (\d+) MB$/.exec(message) ?? [];
  if (mb) return t("Copying the model to the agent: {0} % of {1}", percent, size(mb * 1e6));
  return /[a-z]{3}/.test(message ?? "") ? told(reworded({ message })) : message;
}

/** The other site's standing, or the state of its link once it has joined. */
function partnerState(partner, standing) {
  if (standing === "away" || standing === "expected") return standing;
  if (partner.connected) return "connected";
  return partner.declared_lost ? "declared lost" : "unreachable";
}

export function sites(overview) {
  const { site, partner, site_standing: standing, alone = [] } = overview;
  const verdict = (row) => alone.find((one) => one.site === row.site);
  const rows = [{ site, state: "this site" }];
  if (partner) rows.push({ ...partner, state: partnerState(partner, standing?.standing) });
  for (const retired of standing?.retired_sites ?? []) rows.push({ site: retired.site, state: "retired" });
  return table(t("Sites"), { rows }, [
    [t("Name"), (row) => row.site],
    [t("State"), (row) => badge(row.state)],
    partner && [t("Behind"), (row) => row.outgoing && withUnit(row.outgoing.lag_ms / 1000, "s"), "number"],
    partner && [t("Could carry on alone"), (row) => row.state !== "retired" && badge(verdict(row)?.answer ?? "unknown")],
    partner && [t("Detail"), (row) => cause(row.problems?.[0] ?? verdict(row)?.unchecked), "wrap"],
  ]);
}

/** What each site would lack without the other. Nothing is shown if they lack nothing. */
export function lacks(overview) {
  const { alone = [] } = overview;
  const spare = (site) => (name) => ({ name: `${site}/weights/${name}`, state: "not needed" });
  const rows = alone.flatMap((one) => [
    ...one.lacks.map((lack) => ({ ...lack, state: lack.accepted ? "accepted" : "lacking" })),
    ...one.other_weights.map(spare(one.site)),
  ]);
  return rows.length > 0 && table(t("What a site lacks"), { rows }, [
    [t("Name"), (row) => row.name],
    [t("State"), (row) => badge(row.state)],
    [t("Detail"), (row) => cause(row.cause), "wrap"],
  ]);
}

export function agents(state) {
  function actions({ agent, standing }) {
    const set = (verb, title, effect, wanted) =>
      action(state, { verb, title, effect }, () => change("PUT", `agents/${agent}/standing`, { standing: wanted }));
    return [
      standing
        ? set(t("Uncordon"), t("Uncordon {0}?", agent), t("It returns to normal service."), null)
        : set(t("Cordon"), t("Cordon {0}?", agent),
            t("It gets no new workers, and requests only if no other agent can take them."), "cordoned"),
      !standing?.draining && set(t("Drain"), t("Drain {0}?", agent),
        t("Its workers and running answers move to other agents."), { draining: { within_ms: DRAIN_MS } }),
    ];
  }
  return table(t("Agents"), state.site.agents, [
    [t("Name"), (row) => row.agent],
    [t("State"), (row) => badge(row.state)],
    [t("Workers"), (row) => number(row.workers), "number"],
    [t("Requests"), (row) => number(row.running), "number"],
    [t("Cores"), (row) => number(row.cores), "number"],
    [t("Memory"), (row) => gibibytes(row.memory_bytes), "number"],
    [t("GPUs"), (row) => number(row.gpus), "number"],
    [t("Version"), (row) => row.version],
    [t("Detail"), (row) => cause(row.detail), "wrap"],
    state.may("system") && [t("Actions"), actions, "actions"],
  ]);
}

export function gpus({ site }) {
  const memory = (row) => `${gibibytes(row.memory_used_bytes)} / ${gibibytes(row.memory_bytes)}`;
  return table(t("GPUs"), site.gpus, [
    [t("Name"), (row) => `${row.agent}/gpu${row.index}`],
    [t("State"), (row) => badge(row.state)],
    [t("Utilization"), (row) => meter(row.utilization_percent, 100, withUnit(row.utilization_percent, "%"))],
    [t("GPU memory"), (row) => meter(row.memory_used_bytes, row.memory_bytes, memory(row))],
    [t("Temperature"), (row) => withUnit(row.temperature_c, "°C"), "number"],
    [t("Type"), (row) => row.name],
    [t("Detail"), (row) => cause(row.detail), "text"],
  ], site.counts.gpus[1] > 0 ? undefined : t("No agent has a GPU, so models run on CPUs."));
}

export function alerts(state) {
  const { site } = state;
  const end = ({ name }) => action(state, {
    verb: t("Unsilence"),
    title: t("End the silence of {0}?", name.rule),
    effect: t("Receivers are notified of alerts that are still firing."),
  }, () => change("POST", "alerts/unsilence", name));
  return [
    alertTable(state, site.alerts),
    table(t("Silences"), site.silences, [
      [t("Rule"), (row) => row.name.rule],
      [t("Subject"), (row) => row.name.subject || t("all")],
      [t("Until"), (row) => date(row.until_ms)],
      [t("Set by"), (row) => row.author],
      [t("Reason"), (row) => row.reason, "text"],
      state.may("system") && [t("Actions"), end, "actions"],
    ]),
    h("p", { class: "muted" }, site.receivers.length > 0
      ? t("Notifications go to {0}.", site.receivers.join(", "))
      : linked(t("Nobody is notified, because no receiver is configured. See docs/alerts.md."))),
  ];
}

export function alertTable(state, rows) {
  const describe = ({ rule, status, detail }) => {
    const { title, advice } = state.rules.find((known) => known.name === rule) ?? {};
    const next = status === "firing" && pick(advice)?.replaceAll("`", "");
    const name = (title && help(rule, "operating", rule)) || h("span", { class: "muted" }, rule);
    return [h("b", null, pick(title)), " ", name, h("div", null, cause(detail)), h("div", { class: "muted" }, next)];
  };
  const silence = ({ rule, subject, status }) => ["firing", "pending"].includes(status) && action(state, {
    verb: t("Silence"),
    title: t("Silence {0} for {1}?", rule, subject),
    effect: t("The alert stays in the list, but nobody is notified."),
    fields: [
      field(t("Hours"), h("input", { name: "hours", type: "number", min: 1, max: 720, value: 2, required: true })),
      field(t("Reason"), h("input", { name: "reason", maxlength: 80 })),
    ],
  }, ({ hours, reason }) => change("POST", "alerts/silence", { rule, subject, seconds: hours * 3600, reason }));
  return table(t("Alerts"), rows, [
    [t("State"), (row) => badge(row.status)],
    [t("Subject"), (row) => row.subject],
    [t("Alert"), describe, "text"],
    [t("Severity"), (row) => t(row.severity)],
    [t("Duration"), (row) => duration(state.site.now_ms - row.since_ms), "number"],
    state.may("system") && [t("Actions"), silence, "actions"],
  ], state.find.trim() ? undefined : t("No alerts."));
}

export function usage({ site }) {
  return table(t("Usage today, by project"), site.usage, [
    [t("Project"), (row) => row.project],
    [t("Tenant"), (row) => row.tenant],
    [t("Share of tokens"), (row) => meter(row.percent, 100, withUnit(row.percent, "%"))],
    [t("Calls"), (row) => number(row.calls), "number"],
    [t("Tokens in"), (row) => number(row.prompt_tokens), "number"],
    [t("Tokens out"), (row) => number(row.completion_tokens), "number"],
    [t("Top key"), (row) => row.top_key, "text"],
  ]);
}

/** @returns {Column<Turn>[]} */
export function requestColumns(when = time) {
  return [
    [t("Request"), (row) => h("a", { href: `#requests/${row.turn}` }, h("code", null, row.turn)), "id"],
    [t("Arrived"), (row) => when(row.arrived_ms)],
    [t("State"), (row) => badge(row.outcome)],
    [t("Deployment"), (row) => row.deployment, "wrap"],
    [t("Project"), (row) => row.project, "wrap"],
    [t("Tokens in"), (row) => `${row.is_reservation ? "≤ " : ""}${number(row.prompt_tokens)}`, "number"],
    [t("Tokens out"), (row) => number(row.completion_tokens), "number"],
    [t("Waited"), (row) => withUnit(row.waited_ms, "ms"), "number"],
    [t("Duration"), (row) => withUnit(row.duration_ms, "ms"), "number"],
  ];
}
