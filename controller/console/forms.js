// @ts-check
// The controls of forms. Each knows whether it was changed, so that a dialog sends only what its user meant to change.

import { h } from "./dom.js";
import { localTime, t } from "./text.js";

/** @typedef {{hint?: string, offers?: string[]} & Fields} Options Any others are attributes of the control. */

let lastId = 0;

/** @param {string} label @param {string} [value] @param {Options} [options] */
export function text(label, value, { hint, offers, ...attributes } = {}) {
  const list =
    offers &&
    h(
      "datalist",
      { id: `field-${++lastId}` },
      offers.map((one) => h("option", { value: one })),
    );
  const input = h("input", { value, list: list?.id, autocomplete: "off", spellcheck: "false", ...attributes });
  // To the browser, spaces alone would fill a required field.
  input.addEventListener("change", () => input.required && !input.value.trim() && (input.value = ""));
  return { input, ...setting(labelled(label, input, hint, list), () => input.value.trim()) };
}

/** @param {string} label @param {string} [value] @param {Options} [options] */
export function lines(label, value, { hint, ...attributes } = {}) {
  const input = h("textarea", attributes, value);
  return { input, ...setting(labelled(label, input, hint), () => input.value) };
}

/**
 * A number, or null.
 * @param {string} label
 * @param {number | null} [value]
 * @param {Options} [options]
 */
export function amount(label, value, options) {
  const { element, read } = text(label, `${value ?? ""}`, { type: "number", min: 0, ...options });
  return setting(element, () => (read() ? Number(read()) : null));
}

/**
 * Names between commas, or null.
 * @param {string} label
 * @param {string[] | null} [value]
 * @param {Options} [options]
 */
export function names(label, value, options) {
  const { element, read } = text(label, value?.join(", "), options);
  return setting(element, () => read().match(/[^\s,，、;；]+/g));
}

/**
 * Lines of `name=value`. A name alone has an empty value.
 * @param {string} label
 * @param {Record<string, string>} [value]
 * @param {Options} [options]
 */
export function pairs(label, value = {}, options) {
  const written = Object.entries(value).map(([name, one]) => (one ? `${name}=${one}` : name));
  const box = lines(label, written.join("\n"), { rows: 3, class: "code", spellcheck: "false", ...options });
  box.element.classList.add("full");
  return converted(box, (all) => {
    // Flags are often pasted with their dashes.
    const found = [...all.matchAll(/^\s*(?:--)?(?=\S)([^=\n]*)=?(.*)/gm)];
    return Object.fromEntries(found.map(([, name, one]) => [name.trim(), one.trim()]));
  });
}

/**
 * Unix milliseconds, or null.
 * @param {string} label
 * @param {number | null} [ms]
 * @param {Options} [options]
 */
export function moment(label, ms, options) {
  const attributes = { type: "datetime-local", step: 1, min: "1970-01-02T00:00", max: "9999-01-01T00:00", ...options };
  const { element, read } = text(label, ms ? localTime(ms).slice(0, 19) : "", attributes);
  return setting(element, () => (read() ? new Date(read()).getTime() : null));
}

/**
 * One of several values, each of which may come with a label. `offer` replaces them.
 * @param {string} label
 * @param {(string | string[])[]} values
 * @param {string} [value]
 * @param {Options} [options]
 */
export function choice(label, values, value, { hint, ...attributes } = {}) {
  const input = h("select", attributes);
  /** @param {(string | string[])[]} all */
  function offer(all, chosen = input.value) {
    const pairs = all.map((one) => (typeof one === "string" ? [one, one] : one));
    input.replaceChildren(...pairs.map(([one, name]) => h("option", { value: one, selected: one === chosen }, name)));
  }
  offer(values, value);
  return { input, offer, ...setting(labelled(label, input, hint), () => input.value) };
}

/** @param {string} label */
export function flag(label, checked = false) {
  const input = h("input", { type: "checkbox", checked });
  return setting(h("label", { class: "check" }, input, label), () => input.checked);
}

/**
 * Any of several values.
 * @param {string} label
 * @param {string[]} values
 * @param {string[]} chosen
 */
export function several(label, values, chosen) {
  const boxes = values.map((value) => flag(t(value), chosen.includes(value)));
  const element = h(
    "fieldset",
    { class: "row" },
    h("legend", null, label),
    boxes.map((box) => box.element),
  );
  return setting(element, () => values.filter((_, i) => boxes[i].read()));
}

/**
 * A button that asks for files.
 * @param {string} label
 * @param {(files: File[]) => void} take
 * @param {Fields} [attributes]
 */
export function filePicker(label, take, attributes) {
  const input = h("input", { type: "file", hidden: true, ...attributes });
  input.onchange = () => {
    take([...(input.files ?? [])]);
    input.value = "";
  };
  return [h("button", { type: "button", onclick: () => input.click() }, label), input];
}

/**
 * Lays controls out in columns.
 * @param {Record<string, Setting>} settings
 */
export const grid = (settings) =>
  h(
    "div",
    { class: "grid" },
    Object.values(settings).map((one) => one.element),
  );

/**
 * Folds away what few people change.
 * @param {Record<string, Setting>} settings
 */
export function more(settings, title = t("More settings")) {
  const element = h("details", null, h("summary", null, title), grid(settings));
  // The browser cannot point at a mistake that is folded away.
  element.addEventListener("invalid", () => (element.open = true), true);
  return element;
}

/**
 * The values that were changed, by name.
 * @param {Record<string, Setting>} settings
 * @returns {Fields}
 */
export function changed(settings) {
  const entries = Object.entries(settings).filter(([, one]) => one.isChanged());
  return Object.fromEntries(entries.map(([name, one]) => [name, one.read()]));
}

/**
 * The values that are not empty, by name.
 * @param {Record<string, Setting>} settings
 * @returns {Fields}
 */
export function filled(settings) {
  const entries = Object.entries(settings).map(([name, one]) => [name, one.read()]);
  return Object.fromEntries(entries.filter(([, value]) => value !== null && value !== ""));
}

/**
 * Converts a control's value to what the API takes.
 * @template A, B
 * @param {Setting<A>} inner
 * @param {(value: A) => B} convert
 */
export const converted = (inner, convert) => setting(inner.element, () => convert(inner.read()));

/**
 * @template Value
 * @param {HTMLElement} element
 * @param {() => Value} read
 * @returns {Setting<Value>}
 */
function setting(element, read) {
  const initial = JSON.stringify(read());
  return { element, read, isChanged: () => JSON.stringify(read()) !== initial };
}

/** @param {string} label @param {HTMLElement} input @param {string} [hint] @param {Child} [list] */
function labelled(label, input, hint, list) {
  input.id = `field-${++lastId}`;
  if (hint) input.setAttribute("aria-describedby", `${input.id}-hint`);
  return h(
    "div",
    { class: "field" },
    h("label", { for: input.id }, label),
    input,
    list,
    hint && h("small", { id: `${input.id}-hint` }, hint),
  );
}
