// Builds elements, and updates the page in place. Text only ever becomes text nodes, never markup.

import { manualLink } from "./manual.js";
import { t } from "./text.js";

const SVG = new Set(["svg", "path", "line", "rect", "title"]);

/**
 * Creates an element. Attributes that begin with `on` are handlers; false and null ones are left out.
 * @template {string} Tag @param {Tag} tag @param {Fields | null} [attributes] @param {Child[]} children
 * @returns {Tag extends keyof HTMLElementTagNameMap ? HTMLElementTagNameMap[Tag] : HTMLElement}
 */
export function h(tag, attributes, ...children) {
  const element = SVG.has(tag)
    ? document.createElementNS("http://www.w3.org/2000/svg", tag)
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (name.startsWith("on")) element[name] = value;
    else if (value !== false && value != null) element.setAttribute(name, value);
  }
  for (const child of children.flat(Infinity).filter(isShown)) element.append(child);
  return element;
}

const isShown = (child) => child !== false && child != null && child !== "";

/** Gives `parent` these children, changing as little as possible, so that focus and selections survive. */
export function patch(parent, ...children) {
  const wanted = children.flat(Infinity).filter(isShown);
  wanted.forEach((fresh, i) => {
    const old = parent.childNodes[i];
    if (!old) parent.append(fresh);
    else if (old.nodeName !== fresh.nodeName || old.dataset?.about !== fresh.dataset?.about) old.replaceWith(fresh);
    else if (old.nodeType !== Node.TEXT_NODE) patchElement(old, fresh);
    else if (old.data !== fresh.data) old.data = fresh.data;
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

function patchElement(old, fresh) {
  for (const name of old.getAttributeNames()) {
    // What the reader has unfolded stays open.
    if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const handler of ["onclick", "onsubmit", "oninput", "onpointermove", "onpointerleave"]) {
    old[handler] = fresh[handler];
  }
  patch(old, [...fresh.childNodes]);
}

export const button = (label, onclick, attributes) => h("button", { type: "button", onclick, ...attributes }, label);

export const field = (label, input) => h("label", null, h("span", null, label), input);

/**
 * A link to a page of the manual, or nothing if there is no manual.
 * @param {string} label @param {string} page @param {string} [anchor] @returns {Child}
 */
export function help(label, page, anchor) {
  const link = manualLink(page, anchor);
  return link && h("a", link, label);
}

/** Makes a link of the page that a text names, such as docs/alerts.md. @param {string} text @returns {Child} */
export function linked(text) {
  const [, before, path, page, anchor, after] = /^(.*?(?:[Ss]ee |[见阅] |\())(docs\/(?:zh-CN\/)?([a-z-]+)\.md(?:#([a-z-]+))?)(.*)$/s.exec(text) ?? [];
  const link = page && help(path, page, anchor);
  return link ? [before, link, after] : text;
}

/**
 * A text, an error or a Message. What a translation leaves out can be unfolded.
 * @param {unknown} what @returns {HTMLElement}
 */
export function told(what) {
  const original = what.original &&
    h("details", { class: "original" }, h("summary", null, t("Original message")), h("span", { lang: "en" }, what.original));
  return h("span", null, linked(what.message ?? String(what)), original);
}

/** A form that passes its values to `submit`, and is never sent by the browser. */
export function form(attributes, submit, ...children) {
  const onsubmit = (event) => {
    event.preventDefault();
    submit(Object.fromEntries(new FormData(event.target)));
  };
  return h("form", { method: "post", onsubmit, ...attributes }, children);
}

/**
 * Asks before a change. `act` gets the values of `fields`; if it fails, the dialog stays open and says why.
 * If it returns a function, that runs once the dialog has closed.
 * @param {{title: string, verb: string, effect?: Child, fields?: Child, wide?: boolean, danger?: boolean}} question
 * @param {(values: Fields) => Promise<unknown>} act
 */
export function confirm({ title, effect, verb, fields, wide, danger }, act) {
  const error = h("p", { class: "error", role: "alert" });
  const go = h("button", { class: danger ? "primary danger" : "primary" }, verb);
  async function submit(values) {
    // A double click must not create two keys.
    if (go.hasAttribute("aria-busy")) return;
    go.setAttribute("aria-busy", "true");
    error.textContent = "";
    try {
      const next = await act(values);
      dialog.close();
      if (typeof next === "function") next();
    } catch (failure) {
      error.replaceChildren(told(failure));
      // Closing the dialog did not stop the change, so its failure must still be seen.
      if (!dialog.open) document.body.appendChild(dialog).showModal();
      go.scrollIntoView({ block: "nearest" });
    }
    go.removeAttribute("aria-busy");
  }
  const hasControls = [fields].flat(Infinity).some((one) => one?.querySelector?.("input, select, textarea"));
  const dialog = modal(title, form({ class: wide && "wide" }, submit,
    h("h2", null, title),
    effect && h("p", null, effect),
    fields,
    h("p", { class: "muted" }, t("The audit trail records this with your key or account.")),
    error,
    h("div", { class: "row end" }, button(t("Cancel"), () => dialog.close(), { autofocus: !hasControls }), go)));
}

/** Opens a dialog, which leaves nothing in the page when it closes. @returns {HTMLDialogElement} */
export function modal(title, content) {
  const dialog = h("dialog", { "aria-label": title, onclose: () => dialog.remove() }, content);
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}
