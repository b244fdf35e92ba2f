// @ts-check
// Pages that use a project's key instead of a role: that of the sign-in, or one that an administrator adds or creates.

import { Refusal, call, change, checkedKey, get, list, session } from "./api.js";
import { button, field, form, h } from "./dom.js";
import { text } from "./forms.js";
import { kindOf } from "./kinds.js";
import { Loaded, failure, lock, muted, panel } from "./parts.js";
import { enumerate, t } from "./text.js";

/** Nobody sees the secret of a key for trying, so it expires by itself. */
const TRIAL_KEY_MS = 86_400_000;
/** Keeps the key's note within its limit, in any script. */
const MAX_NOTED_NAME_LENGTH = 40;

/** @typedef {{operations: string[], note: string, about: string}} KeyOffer A key that a page offers to create. */

/** The English beginnings of the notes of such keys, with their translations. */
const NOTES = {
  "Playground of ": (/** @type {string} */ name) => t("Playground of {0}", name),
  "Knowledge bases of ": (/** @type {string} */ name) => t("Knowledge bases of {0}", name),
};

/** @type {KeyOffer} */
export const DOCUMENTS_KEY = {
  operations: ["files", "search", "chat", "models"],
  note: "Knowledge bases of ",
  about: t(
    "It reads and changes all of the project's documents, and expires in 24 hours. The audit trail records its creation.",
  ),
};

/** A key's note, in the reader's language if the console has written it. @param {string} note */
export function translatedNote(note) {
  const [prefix, translate] = Object.entries(NOTES).find(([one]) => note.startsWith(one)) ?? [];
  return prefix && translate ? translate(note.slice(prefix.length)) : note;
}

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
 * The names of the models of a kind other than chat.
 * @param {ServedModel[]} served @param {Kind} kind
 */
export const namesOfKind = (served, kind) => served.filter((one) => one.task === kind).map((one) => one.id);

/**
 * The box for a model's name, for a key that may not list models. It offers the names that are known in other ways.
 * @param {State} state @param {OwnKey} key @param {Kind} kind @param {string} [wanted]
 */
export function modelNameField(state, key, kind, wanted) {
  const visible = state.roles.length > 0 ? state.site.deployments.rows : [];
  const deployed = visible.filter((row) => kindOf(row.architecture) === kind).map((row) => row.name);
  const offers = key.policy.models ?? key.project.policy.models ?? deployed;
  const hint = t(
    "This key may not list models. Enter the name that your administrator gave you, or ask for the operation “{0}”.",
    enumerate(["models"]),
  );
  return text(t("Deployment"), wanted ?? offers[0], { required: true, offers, placeholder: t("Name of the model"), hint });
}

/** The way on from a page that has no model, for those who can deploy one. @param {State} state */
export const deployLink = (state) =>
  state.roles.includes("system") && h("a", { class: "button", href: "#models" }, t("Deploy a model"));

/**
 * Builds a page once there is a key that has one of the operations, or any key if there are none.
 * @param {State} state
 * @param {string[]} operations
 * @param {(key: OwnKey) => Page} build
 * @param {KeyOffer} [grants]
 * @returns {Page}
 */
export function withKey(state, operations, build, grants) {
  const isAdministrator = state.roles.length > 0;
  /** @type {Page} */
  let page = {};

  /** @returns {Promise<OwnKey | string>} The key, or why it will not do. */
  async function check() {
    if (!session.projectSecret) return "";
    try {
      const key = await call("GET", "/v1/key");
      if (operations.length === 0 || operations.some((one) => may(key, one))) return key;
      // An administrator's own key is not expected to reach data.
      const isSignIn = isAdministrator && session.projectSecret === session.secret;
      return isSignIn ? "" : t("Key {0} lacks the operation “{1}”.", key.id, t(operations[0]));
    } catch (error) {
      if (!(error instanceof Refusal)) throw error;
      return error.message;
    }
  }

  /** @param {string} problem */
  function askForKey(problem) {
    page = keyPage(state, problem, grants);
    state.redraw();
    return null;
  }

  const { element } = panel(check, (key) => {
    if (typeof key === "string") return isAdministrator ? askForKey(key) : failure(key);
    page = build(key);
    state.redraw();
    function askForAnother() {
      element.replaceChildren();
      askForKey("");
      /** @type {HTMLElement | null} */ (document.querySelector("[name=secret]"))?.focus();
    }
    const bar = h(
      "div",
      { class: "row toolbar keybar" },
      muted(t("Project {0}, key {1}", key.project.id, key.id)),
      button(t("Use another key"), askForAnother, { class: "small" }),
    );
    return [isAdministrator && bar, page.fixed];
  });
  return { fixed: element, live: () => page.live?.(), poll: () => page.poll?.() };
}

/** @param {State} state @param {string} problem @param {KeyOffer} [grants] @returns {Page} */
function keyPage(state, problem, grants) {
  /** @type {unknown} */
  let error = problem;
  /** @param {() => Promise<string> | string} obtain Returns the secret. */
  async function use(obtain) {
    try {
      session.useProjectKey(await obtain());
      state.reopen();
    } catch (mistake) {
      error = mistake;
      state.redraw();
    }
  }
  const offer = grants && state.roles.includes("security") && keyOffer(state, grants, use);
  const live = () =>
    h(
      "section",
      { class: "card stack narrow" },
      h("h2", null, t("Choose an API key")),
      muted(
        t(
          "This page needs a project's key, because a role gives no access to data. The tab forgets the key when it is closed.",
        ),
      ),
      h("div", null, offer && offer()),
      form(
        { class: "row" },
        (/** @type {{secret: string}} */ { secret }) => use(() => checkedKey(secret)),
        field(t("API key"), h("input", { name: "secret", type: "password", required: true, autocomplete: "off" })),
        h("button", { class: !offer && "primary" }, t("Use this key")),
      ),
      failure(error),
      h("div", null, h("a", { href: "#keys" }, t("Open API keys"))),
    );
  return { live };
}

/**
 * Creates a key as the page of keys does, so it takes the same roles and leaves the same record.
 * @param {State} state
 * @param {KeyOffer} offer
 * @param {(obtain: () => Promise<string>) => Promise<void>} use
 */
function keyOffer(state, { operations, note: prefix, about }, use) {
  /** @type {Loaded<[Project[], {enabled: boolean}]>} */
  const data = new Loaded(() => Promise.all([list("projects"), get("separation")]), state.redraw);
  let isBusy = false;
  /** @param {{project: string}} values */
  async function create({ project }) {
    if (isBusy || !state.may("security")) return;
    isBusy = true;
    const note = prefix + [...state.caller].slice(0, MAX_NOTED_NAME_LENGTH).join("");
    const policy = { operations, expires_ms: state.site.now_ms + TRIAL_KEY_MS };
    await use(async () => (await change("POST", "keys", { project, note, policy })).key);
    isBusy = false;
  }
  return () =>
    data.show(([projects, separation]) => {
      if (separation.enabled && !state.roles.includes("audit")) {
        return muted(t("A key that you create under API keys works once an auditor has approved it."));
      }
      const options = projects.map(({ id }) => h("option", { selected: id === "default" }, id));
      return form(
        { class: "stack verdict" },
        create,
        h(
          "div",
          { class: "row" },
          field(t("Project"), h("select", { name: "project" }, options)),
          h("button", { class: "primary", disabled: !state.may("security") }, t("Create a key and continue")),
        ),
        muted(about),
        !state.may("security") && h("div", { class: "row" }, lock(state, "security")),
      );
    });
}
