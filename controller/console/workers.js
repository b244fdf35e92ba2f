// @ts-check
// Workers as rows, and their logs.

import { SLOW_MS, get } from "./api.js";
import { button } from "./dom.js";
import { failure, inform, muted, panel, preformatted } from "./parts.js";
import { number, t } from "./text.js";
import { badge, cause } from "./views.js";

/**
 * @template {WorkerBase} Row
 * @param {State} state
 * @param {Column<Row>} extra What only one source of rows knows.
 * @returns {Column<Row>[]}
 */
export const workerColumns = (state, extra) => [
  [t("Name"), (row) => row.worker, "wrap"],
  [t("Agent"), (row) => row.agent],
  [t("State"), (row) => [badge(row.state), row.outdated && muted(t("being replaced"))]],
  extra,
  [t("Restarts"), (row) => number(row.restarts), "number"],
  [t("Detail"), (row) => cause(row.detail), "text"],
  state.roles.includes("system") && [t("Actions"), (row) => button(t("Log"), () => showLog(row.worker)), "actions"],
];

/** @param {string} worker */
function showLog(worker) {
  /** @type {() => Promise<{workers: {agent: string, lines: string[], error?: string}[]}>} */
  const load = () => get(`deployments/${encodeURIComponent(worker)}/logs`, SLOW_MS);
  const log = panel(load, ({ workers }) =>
    workers.map(({ agent, lines, error }) => {
      const block = preformatted(lines.join("\n") || t("Nothing to show."));
      requestAnimationFrame(() => (block.scrollTop = block.scrollHeight));
      return [muted(t("On agent {0}", agent)), error ? failure(error) : block];
    }),
  );
  inform(t("Last lines of {0}", worker), log.element, button(t("Refresh"), log.reload));
}
