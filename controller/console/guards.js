// @ts-check
// Which guard service checks each project, with a dialog that tries one. Only a controller's settings add a service.

import { SLOW_MS, change, get, list } from "./api.js";
import { latest, refuseConflict } from "./conflicts.js";
import { button, confirm, form, h, linked } from "./dom.js";
import { choice, filled, flag, lines } from "./forms.js";
import { Loaded, failure, inform, listing, muted, panel, preformatted, toolbar } from "./parts.js";
import { t } from "./text.js";

/** @typedef {{project: string, service: string, checks_answers: boolean, fails_open: boolean}} Guard */
/** @typedef {{project: string, guard?: Guard}} Row */

/** @param {State} state @returns {Page} */
export function guards(state) {
  const data = new Loaded(async () => {
    /** @type {[Project[], {services: string[], guards: Guard[]}]} */
    const [projects, { services, guards }] = await Promise.all([list("projects"), get("guards?stale=true")]);
    const rows = projects.map(({ id }) => ({ project: id, guard: guards.find((one) => one.project === id) }));
    return { services, rows: rows.sort((a, b) => Number(!a.guard) - Number(!b.guard)) };
  }, state.redraw);

  /** @param {Row} row @param {string[]} services */
  function edit({ project, guard }, services) {
    const settings = {
      service: choice(t("Guard service"), [...new Set(services.concat(guard?.service ?? []))], guard?.service),
      checks_answers: flag(t("Also check answers, which then arrive all at once"), guard?.checks_answers),
      fails_open: flag(t("Let texts pass unchecked while the guard fails"), guard?.fails_open),
    };
    const question = {
      title: t("Guard of {0}", project),
      effect: t("The service sees this project's prompts and retrieved passages, after masking."),
      fields: Object.values(settings).map((one) => one.element),
      verb: t("Save"),
    };
    confirm(question, async () => {
      refuseConflict(guard, await latest("guards", "project", project), filled(settings));
      await change("PUT", `guards/${project}`, filled(settings)).then(data.reload);
    });
  }

  /** @param {Row} row */
  function remove({ project }) {
    const question = {
      title: t("Remove the guard of {0}?", project),
      effect: t("Its word list, if it has one, still applies."),
      verb: t("Remove"),
      danger: true,
    };
    confirm(question, () => change("DELETE", `guards/${project}`).then(data.reload));
  }

  const live = () =>
    data.show(({ services, rows }) => [
      toolbar(state, "security", services.length > 0 && button(t("Try a guard"), () => test(services))),
      services.length === 0 &&
        h("p", { class: "muted" }, linked(t("The controller's settings name no guard service. See docs/filter.md#guards."))),
      listing(state, { title: t("Projects"), rows, words: (row) => [row.project, row.guard?.service] }, [
        [t("Project"), (row) => h("b", null, row.project)],
        [
          t("Guard service"),
          ({ guard }) =>
            guard
              ? [guard.service, !services.includes(guard.service) && failure(t("Not in this controller's settings"))]
              : muted(t("none")),
        ],
        [t("Checks"), ({ guard }) => guard && (guard.checks_answers ? t("prompts and answers") : t("prompts"))],
        [
          t("While it fails"),
          ({ guard }) => guard && (guard.fails_open ? t("texts pass unchecked") : t("requests are refused")),
        ],
        state.may("security") && [
          t("Actions"),
          (row) => [
            services.length > 0 && button(t("Edit"), () => edit(row, services)),
            row.guard && button(t("Remove"), () => remove(row)),
          ],
          "actions",
        ],
      ]),
    ]);
  return { live };
}

/** @param {string[]} services */
function test(services) {
  const service = choice(t("Guard service"), services);
  const text = lines(t("Text to try"), "", { rows: 4, required: true });
  const result = h("div", { role: "status" });
  const ask = () =>
    result.replaceChildren(panel(() => get("guard-test", SLOW_MS, filled({ service, text })), outcome).element);
  inform(
    t("Try a guard"),
    form(null, ask, service.element, text.element, h("div", null, h("button", { class: "primary" }, t("Try"))), result),
  );
}

/** @param {{verdict: "passed" | "flagged" | "changed" | "blocked", text: string, reason: string}} tried */
function outcome({ verdict, text, reason }) {
  const verdicts = {
    passed: t("The guard lets it pass."),
    flagged: t("The guard intervenes, but changes nothing."),
    changed: t("The guard changes it."),
    blocked: t("The guard blocks it."),
  };
  return [h("b", null, verdicts[verdict]), muted(reason), verdict === "changed" && preformatted(text)];
}
