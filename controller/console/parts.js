// @ts-check
// What pages are made of: data that is being loaded, long tables, actions, and dialogs that only inform.

import { button, h, modal, told } from "./dom.js";
import { icon } from "./icons.js";
import { reworded } from "./messages.js";
import { t } from "./text.js";
import { table } from "./views.js";

/** How many rows "Show more" adds. */
const MORE_ROWS = 100;
/** How long a button says that it has copied. */
const COPIED_MS = 2_000;

/**
 * Data from a controller. It keeps its last value while it is loaded again.
 * @template Value
 */
export class Loaded {
  /** @type {Value | undefined} */
  value;
  /** @type {unknown} */
  error;
  isLoading = false;
  #round = 0;

  /** @param {() => Promise<Value>} load @param {() => void} redraw */
  constructor(load, redraw) {
    this.load = load;
    this.redraw = redraw;
    this.reload();
  }

  /** Only the latest call counts, so a slow answer never replaces a newer one. */
  reload = async () => {
    const mine = ++this.#round;
    this.isLoading = true;
    const result = await this.load().then(
      (value) => ({ value, error: undefined }),
      (error) => ({ error }),
    );
    if (mine !== this.#round) return;
    Object.assign(this, result, { isLoading: false });
    this.redraw();
  };

  /** Loads the answer to another question, for which the last value must not be mistaken. */
  replace = () => {
    this.value = this.error = undefined;
    this.redraw();
    return this.reload();
  };

  poll = () => void (this.isLoading || this.reload());

  /** @param {(value: Value) => Child} draw @returns {Child} */
  show(draw) {
    const error = Boolean(this.error) && failure(this.error);
    if (this.value !== undefined) return [error, draw(this.value)];
    return error || loading(t("Loading…"));
  }
}

/**
 * An element that is drawn when its data arrives, and not in between, so that what was unfolded in it stays open.
 * @template Value
 * @param {() => Promise<Value>} load
 * @param {(value: Value) => Child} draw
 */
export function panel(load, draw) {
  const element = h("div");
  const redraw = () => element.replaceChildren(h("div", null, data.show(draw)));
  /** @type {Loaded<Value>} */
  const data = new Loaded(load, redraw);
  redraw();
  return { element, reload: data.reload, replace: data.replace };
}

/**
 * A controller's warning, on a line of its own.
 * @param {string} message
 */
export const remark = (message) => h("div", null, told(reworded({ message })));

/** @param {string} text */
export const loading = (text) => h("p", { class: "loading", "aria-busy": "true" }, text);

/** @param {unknown} error */
export const failure = (error) => h("p", { class: "error", role: "alert" }, Boolean(error) && told(error));

/** @param {Child[]} children */
export const muted = (...children) => h("div", { class: "muted" }, children);

/**
 * The first rows whose `words` contain the text of the filter box.
 * @template Row
 * @param {State} state
 * @param {{title: string, rows: Row[], words: (row: Row) => unknown[], empty?: string}} what
 * @param {Column<Row>[]} columns
 */
export function listing(state, { title, rows, words, empty }, columns) {
  const found = matching(state, rows, words);
  const element = table(
    title,
    { rows: found.slice(0, state.rows), total: found.length },
    columns,
    state.find.trim() ? undefined : empty,
  );
  function showMore() {
    state.rows += MORE_ROWS;
    state.redraw();
  }
  if (found.length > state.rows) element.append(button(t("Show more"), showMore));
  return element;
}

/**
 * @template Row
 * @param {State} state
 * @param {Row[]} rows
 * @param {(row: Row) => unknown[]} words
 */
export function matching(state, rows, words) {
  const find = state.find.trim().toLowerCase();
  return find ? rows.filter((row) => words(row).join(" ").toLowerCase().includes(find)) : rows;
}

/**
 * A button whose failure is shown on the page.
 * @param {State} state
 * @param {string} label
 * @param {() => unknown} act
 * @param {Fields} [attributes]
 */
export function action(state, label, act, attributes) {
  const run = async () => act();
  return button(label, () => run().catch(state.fail), attributes);
}

/**
 * A page's main buttons, or why there are none.
 * @param {State} state
 * @param {Role} role
 * @param {Child[]} buttons
 */
export const toolbar = (state, role, ...buttons) =>
  h("div", { class: "row toolbar" }, state.may(role) ? buttons : lock(state, role));

/**
 * Says why nothing can be changed, and offers to allow it if the user has the role.
 * @param {State} state
 * @param {Role | null} role None for a change that a project's key makes.
 * @param {() => void} [allowed] Redraws what is not part of the page.
 */
export function lock(state, role, allowed) {
  /** @param {string} text */
  const reason = (text) => h("div", { class: "muted locked" }, icon("lock"), text);
  if (role && !state.roles.includes(role)) return reason(t("Changes here need the {0} role.", t(role)));
  function allow() {
    state.toggleChanges();
    allowed?.();
  }
  return [button(t("Allow changes"), allow), reason(t("Read-only until you allow changes."))];
}

/**
 * Links to the parts of a page.
 * @template {{hash: string, title: string}} Tab
 * @param {Tab[]} all
 * @param {Tab} current
 */
export const tabs = (all, current) =>
  h(
    "div",
    { class: "tabs" },
    all.map((tab) => h("a", { href: tab.hash, "aria-current": tab === current && "true" }, tab.title)),
  );

/**
 * A dialog that changes nothing.
 * @param {string} title
 * @param {Child} content
 * @param {Child} [buttons]
 */
export function inform(title, content, buttons) {
  const close = button(t("Close"), () => dialog.close());
  const dialog = modal(
    title,
    h("div", { class: "stack wide" }, h("h2", null, title), content, h("div", { class: "row end" }, buttons, close)),
  );
  return dialog;
}

/**
 * Text that keeps its lines, and that the keyboard can scroll.
 * @param {string} text
 */
export const preformatted = (text) => h("pre", { tabindex: 0 }, h("code", null, text));

/** @param {string} title @param {string} text */
export const copyable = (title, text) =>
  h(
    "div",
    { class: "codebox" },
    h(
      "div",
      { class: "row" },
      h("b", null, title),
      copyButton(() => text),
    ),
    preformatted(text),
  );

/** @param {() => string} read */
export function copyButton(read) {
  /** @param {{currentTarget: HTMLElement}} event */
  async function copy({ currentTarget: pressed }) {
    try {
      await navigator.clipboard.writeText(read());
      pressed.textContent = t("Copied");
      setTimeout(() => (pressed.textContent = t("Copy")), COPIED_MS);
    } catch {
      // Plain HTTP has no clipboard, and a company's policy may forbid it.
      const block = preformatted(read());
      inform(t("Press Ctrl+C"), block);
      getSelection()?.selectAllChildren(block);
    }
  }
  return button(t("Copy"), copy, { class: "small" });
}
