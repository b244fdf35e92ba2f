// @ts-check
// The word lists of projects, with a box that tries a list before it is saved.

import { SLOW_MS, change, consult, get, list } from "./api.js";
import { latest, refuseConflict } from "./conflicts.js";
import { button, confirm, form, h } from "./dom.js";
import { choice, lines, several } from "./forms.js";
import { Loaded, inform, listing, muted, panel, remark, toolbar } from "./parts.js";
import { enumerate, number, size, t } from "./text.js";
import { table } from "./views.js";

/** @typedef {{project: string, version: string, bytes: number}} Summary */
/** @typedef {{passed: string, hosted?: string, hits: Hit[]}} Trial */

const NUMBERS = ["id-number", "bank-card", "mobile-number", "email-address"];
const EXAMPLE =
  '[projects] block\nnightingale\n夜莺计划\n\n[advice] refuse input "Please ask your adviser."\nstock tip\n\n[places] mask\nParis';

/** @param {State} state @param {string} [project] @returns {Page} */
export function words(state, project) {
  if (project) return editor(state, project);
  const data = new Loaded(async () => {
    /** @type {[Project[], Summary[]]} */
    const [projects, filters] = await Promise.all([list("projects"), list("filters")]);
    const rows = projects.map(({ id }) => ({ id, filter: filters.find((one) => one.project === id) }));
    return rows.sort((a, b) => Number(!a.filter) - Number(!b.filter));
  }, state.redraw);
  const live = () =>
    data.show((rows) =>
      listing(state, { title: t("Choose a project"), rows, words: (row) => [row.id] }, [
        [t("Project"), (row) => h("a", { href: `#words/${row.id}` }, row.id)],
        [t("Version"), ({ filter }) => (filter ? h("code", null, filter.version.slice(0, 12)) : muted(t("no list")))],
        [t("Size"), ({ filter }) => filter && size(filter.bytes), "number"],
      ]),
    );
  return { live };
}

/** @param {State} state @param {string} project @returns {Page} */
function editor(state, project) {
  const path = `filters/${encodeURIComponent(project)}`;
  const hint = t(
    "A heading is [NAME] and block, refuse, mask, pseudonymize or flag. Each line below it is a term. [allow] lists exceptions.",
  );
  const terms = lines(t("Word list of {0}", project), "", {
    rows: 16,
    class: "code",
    spellcheck: "false",
    placeholder: EXAMPLE,
    hint,
  });
  const sample = lines(t("Text to try"), "", { rows: 4, hint: t("Uses the list as you see it here, saved or not") });
  const result = h("div", { role: "status" });
  function test() {
    const load = () => consult("filter-test", { list: terms.read(), text: sample.read() });
    result.replaceChildren(panel(load, outcome).element);
  }
  const fixed = h(
    "div",
    { class: "pairs", hidden: true },
    h(
      "section",
      { class: "card stack" },
      terms.element,
      h(
        "div",
        null,
        button(t("Add personal numbers"), () => addNumbers(state, terms.input)),
      ),
    ),
    h(
      "div",
      null,
      form({ class: "card stack" }, test, sample.element, h("div", null, h("button", null, t("Try")))),
      result,
    ),
  );

  /** @type {{text: string} | undefined} */
  let shown;
  const exists = new Loaded(async () => {
    const isStored = (await list("filters")).some((/** @type {Summary} */ one) => one.project === project);
    shown = isStored ? await get(`${path}?stale=true`, SLOW_MS) : undefined;
    terms.input.value = shown?.text ?? "";
    fixed.hidden = false;
    return isStored;
  }, state.redraw);
  const save = () =>
    confirm(
      { title: t("Save the word list of {0}?", project), effect: t("New requests use it at once."), verb: t("Save") },
      async () => {
        const current = (await latest("filters", "project", project)) && (await get(path, SLOW_MS));
        refuseConflict(shown, current, { text: terms.read() });
        const { warnings = [] } = await change("PUT", path, { text: terms.read() });
        state.notify([t("Saved {0}.", project), warnings.map(remark)]);
        await exists.reload();
      },
    );
  const remove = () =>
    confirm(
      {
        title: t("Remove the word list of {0}?", project),
        effect: t("Its prompts and answers will not be filtered."),
        verb: t("Remove"),
        danger: true,
      },
      () => change("DELETE", path).then(exists.reload),
    );
  const live = () =>
    exists.show((isStored) =>
      toolbar(
        state,
        "security",
        button(t("Save"), save, { class: "primary" }),
        isStored && button(t("Remove"), remove),
      ),
    );
  return { fixed, live };
}

/**
 * Writes the heading that finds personal numbers into the list.
 * @param {State} state
 * @param {HTMLTextAreaElement} list
 */
function addNumbers(state, list) {
  const kinds = several(t("Personal numbers"), NUMBERS, NUMBERS);
  const verdict = choice(
    t("When one is found"),
    ["mask", "pseudonymize", "block", "flag"].map((one) => [one, t(one)]),
  );
  const hint = h("small", { role: "status" }, t("People's names and postal addresses are not found."));
  function add() {
    if (kinds.read().length === 0) return hint.replaceChildren(t("Choose at least one kind."));
    let name = "personal";
    for (let i = 2; list.value.includes(`[${name}]`); i++) name = `personal-${i}`;
    list.value = `${list.value.trimEnd()}\n\n[${name}] ${verdict.read()} ${kinds.read().join(" ")}\n`.trimStart();
    list.scrollTop = list.scrollHeight;
    dialog.close();
    state.notify(t("Added as the last line. It applies once you save the list."));
  }
  const dialog = inform(
    t("Add personal numbers"),
    [kinds.element, verdict.element, hint],
    button(t("Add to the list"), add, { class: "primary" }),
  );
}

/** @param {{terms: number, numbers?: string[], warnings: string[], input: Trial, output: Trial}} tried */
function outcome({ terms, numbers = [], warnings, input, output }) {
  /** @param {Trial} trial */
  const found = ({ hits }) => hits.map((hit) => h("div", null, `${hit.category}: ${t(hit.verdict)} × ${hit.count}`));
  const rows = [
    { ...input, as: t("a prompt") },
    ...(input.hosted === undefined ? [] : [{ ...input, passed: input.hosted, as: t("a prompt to a hosted model") }]),
    { ...output, as: t("an answer") },
  ];
  return [
    table(t("Terms in the list: {0}", number(terms)), { rows }, [
      [t("As"), (row) => row.as],
      [t("Found"), (row) => (row.hits.length > 0 ? found(row) : muted(t("nothing")))],
      [t("What passes"), (row) => row.passed || muted(t("nothing")), "wrap"],
    ]),
    numbers.length > 0 &&
      h("p", null, t("Personal numbers in the list: {0}", enumerate(numbers))),
    warnings.map((warning) => h("p", { class: "warning" }, remark(warning))),
  ];
}
