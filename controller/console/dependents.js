// @ts-check
// Names what depends on a model, before a dialog removes, stops or replaces it.

import { SLOW_MS, get } from "./api.js";
import { h } from "./dom.js";
import { number, t } from "./text.js";

/** @typedef {{project: string, id: string, model: string, revision?: string, vision_model?: string}} StoredItem */
/** @typedef {{bases: (StoredItem & {documents: number})[], adapters?: StoredItem[], unreadable: string[]}} StoredItems */

/** A dialog counts the others. */
const MAX_NAMED = 20;

/** @param {StoredItem} item @param {string} name */
const uses = (item, name) => item.model === name || item.vision_model === name;

/** @param {{name: string, aliases: string[]}} deployment */
export async function dependentsOfDeployment({ name, aliases }) {
  /** @type {[string[], Route[]]} */
  const [items, routes] = await Promise.all([
    storedItems((item) => [name, ...aliases].some((one) => uses(item, one))),
    get("routes", SLOW_MS),
  ]);
  const leading = routes.filter(
    ({ targets, fallbacks }) => targets.some((one) => one.deployment === name) || fallbacks.includes(name),
  );
  const describe = (/** @type {Route} */ one) => (one.is_alias ? t("Alias {0}", one.name) : t("Route {0}", one.name));
  return warning([...items, ...leading.map(describe)]);
}

/** @param {string} name */
export const dependentsOfAlias = async (name) => warning(await storedItems((item) => uses(item, name)));

/** The knowledge bases whose vectors a model of the library has made. @param {string} revision */
export const dependentsOfModel = async (revision) => warning(await storedItems((item) => item.revision === revision));

/**
 * Shows a warning only while a form's values would harm the dependents.
 * @param {HTMLElement} element @param {HTMLElement[]} controls @param {() => boolean} isHarmful
 */
export function shownWhile(element, controls, isHarmful) {
  const update = () => (element.hidden = !isHarmful());
  controls.forEach((control) => control.addEventListener("input", update));
  update();
  return element;
}

/**
 * Describes knowledge bases and adapters. A role gives no access to data, so they have ids instead of names.
 * @param {(item: StoredItem) => boolean} depends
 */
async function storedItems(depends) {
  /** @type {StoredItems} */
  const { bases, adapters = [], unreadable } = await get("knowledge", SLOW_MS);
  return [
    ...bases
      .filter(depends)
      .map((one) => t("Knowledge base {0} of project {1} (documents: {2})", one.id, one.project, number(one.documents))),
    ...adapters.filter(depends).map((one) => t("Adapter {0} of project {1}", one.id, one.project)),
    ...unreadable.map((project) => t("Possibly the knowledge bases of project {0}, which cannot be read now", project)),
  ];
}

/** It is empty if nothing depends on the thing. @param {string[]} dependents */
function warning(dependents) {
  if (dependents.length === 0) return h("div");
  const others = dependents.length - MAX_NAMED;
  const items = [...dependents.slice(0, MAX_NAMED), ...(others > 0 ? [t("and {0} more", number(others))] : [])];
  return h(
    "div",
    { class: "warning" },
    h("b", null, t("These depend on it:")),
    h(
      "ul",
      null,
      items.map((item) => h("li", null, item)),
    ),
  );
}
