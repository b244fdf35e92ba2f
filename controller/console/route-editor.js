// @ts-check
// The dialog that creates a route, or replaces one as a whole.

import { change, get, list } from "./api.js";
import { latest, refuseConflict } from "./conflicts.js";
import { button, confirm, h } from "./dom.js";
import { amount, choice, grid, text } from "./forms.js";
import { t } from "./text.js";

export const MAX_WEIGHT = 2 ** 32 - 1;

/**
 * @param {State} state
 * @param {Route} [was]
 */
export async function editRoute(state, was) {
  /** @type {[{name: string}[], {models: string[]}[], Route[]]} */
  const [deployments, providers, routes] = await Promise.all([
    list("deployments"),
    get("providers?stale=true"),
    get("routes?stale=true"),
  ]);
  const models = new Set([
    ...deployments.map((one) => one.name),
    ...providers.flatMap((one) => one.models),
    ...(was?.traffic.map((one) => one.model) ?? []),
  ]);
  const offers = [["", t("none")], ...models];
  const name = text(t("Name"), was?.name, { required: true, disabled: Boolean(was) });
  // Saving would replace that route without a word.
  name.input.oninput = () => {
    const isTaken = routes.some((one) => !one.is_alias && one.name === name.read());
    name.input.setCustomValidity(isTaken ? t("A route has this name already.") : "");
  };

  // A hosted model that stands alone is listed as neither a target nor a fall-back.
  const isAlone = !was?.targets.length;
  const targets = rows(
    t("Add a target"),
    isAlone ? [{ deployment: was?.hosted ?? "", weight: 1 }] : was.targets,
    (place, one) => ({
      model: choice(t("Target {0}", place), offers, one?.deployment),
      weight: amount(t("Weight {0}", place), one?.weight ?? 1, { required: true, max: MAX_WEIGHT }),
    }),
  );
  const fallbacks = rows(t("Add a fall-back"), isAlone ? [] : was.fallbacks.concat(was.hosted ?? []), (place, one) => ({
    model: choice(t("Fall-back {0}", place), offers, one),
  }));
  const question = {
    title: was ? t("Edit {0}", was.name) : t("New route"),
    effect: t("Targets share the requests by weight. Only fall-backs take those of a model that is down."),
    fields: [name.element, targets.element, fallbacks.element],
    verb: was ? t("Save") : t("Create"),
  };
  confirm(question, async () => {
    const order = {
      targets: targets.chosen().map((row) => ({ deployment: row.model.read(), weight: row.weight.read() })),
      fallbacks: fallbacks.chosen().map((row) => row.model.read()),
    };
    // A new route may replace an alias.
    const shown = was ?? routes.find((one) => one.name === name.read());
    // A hosted model is saved among the others, so any change to it conflicts.
    refuseConflict(shown, await latest("routes", "name", name.read()), { ...order, hosted: undefined });
    await change("PUT", `routes/${encodeURIComponent(name.read())}`, order);
    state.notify(t("Saved {0}.", name.read()));
    await state.refresh();
  });
}

/**
 * Rows of controls, and a button that adds one. A row without a model does not count.
 * @template Value
 * @param {string} label
 * @param {Value[]} values
 * @param {(place: number, value?: Value) => Record<string, Setting>} make
 */
function rows(label, values, make) {
  const all = values.map((value, at) => make(at + 1, value));
  const last = h("div", null, button(label, add));
  function add() {
    const row = make(all.length + 1);
    all.push(row);
    last.before(grid(row));
    row.model.element.querySelector("select")?.focus();
  }
  return {
    element: h("div", { class: "stack" }, all.map(grid), last),
    chosen: () => all.filter((row) => row.model.read()),
  };
}
