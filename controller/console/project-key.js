// @ts-check
// Pages that use a project's key instead of a role: that of the sign-in, or one that an administrator adds.

import { Refusal, call, checkedKey, session } from "./api.js";
import { button, form, h, told } from "./dom.js";
import { text } from "./forms.js";
import { failure, muted, panel } from "./parts.js";
import { t } from "./text.js";

/** @param {string[]} operations @returns {string[]} These, and what they include. */
export const withImplied = (operations) => (operations.includes("files") ? [...operations, "documents"] : operations);

/** @param {Policy[]} policies @param {string} operation */
export const allows = (policies, operation) =>
  policies.every(({ operations }) => !operations || withImplied(operations).includes(operation));

/** @param {OwnKey} key @param {string} operation */
export const may = (key, operation) => allows([key.policy, key.project.policy], operation);

/**
 * The key's models, if it may list them.
 * @param {OwnKey} key
 * @returns {Promise<ServedModel[]>}
 */
export const servedModels = async (key) => (may(key, "models") ? (await call("GET", "/v1/models")).data : []);

/**
 * Builds a page once there is a key that has the operation.
 * @param {State} state
 * @param {string | null} operation
 * @param {(key: OwnKey) => Page} build
 * @returns {Page}
 */
export function withKey(state, operation, build) {
  const isAdministrator = state.roles.length > 0;
  /** @type {Page} */
  let page = {};

  /** @returns {Promise<OwnKey | string>} The key, or why it will not do. */
  async function check() {
    if (!session.projectSecret) return "";
    try {
      const key = await call("GET", "/v1/key");
      return !operation || may(key, operation) ? key : t("Key {0} lacks the operation “{1}”.", key.id, t(operation));
    } catch (error) {
      if (!(error instanceof Refusal)) throw error;
      if (error.status === 401 && !isAdministrator) state.expire();
      return error.message;
    }
  }

  const { element } = panel(check, (key) => {
    if (typeof key === "string") return isAdministrator ? keyForm(state, key) : failure(key);
    page = build(key);
    state.redraw();
    function askForAnother() {
      const asking = keyForm(state, "");
      bar.replaceWith(asking);
      asking.querySelector("input")?.focus();
    }
    const bar = h(
      "div",
      { class: "row toolbar" },
      muted(t("Project {0}, key {1}", key.project.id, key.id)),
      button(t("Use another key"), askForAnother, { class: "small" }),
    );
    return [isAdministrator && bar, page.fixed];
  });
  return { fixed: element, live: () => page.live?.(), poll: () => page.poll?.() };
}

/** @param {State} state @param {string} problem */
function keyForm(state, problem) {
  const key = text(t("API key"), "", { type: "password", required: true });
  const error = failure(problem);
  function use() {
    try {
      session.useProjectKey(checkedKey(key.read()));
      state.reopen();
    } catch (mistake) {
      error.replaceChildren(told(mistake));
    }
  }
  return form(
    { class: "card stack" },
    use,
    h(
      "p",
      null,
      t(
        "This page needs a project's key, because a role gives no access to data. The tab forgets the key when it is closed.",
      ),
    ),
    h("div", { class: "row" }, key.element, h("button", { class: "primary" }, t("Use this key"))),
    error,
  );
}
