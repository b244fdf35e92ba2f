// @ts-check
// The playground: one tab for each kind of model that a project's key may call.

import { chat } from "./chat.js";
import { ALL_KINDS, KINDS, playgroundHash } from "./kinds.js";
import { tabs } from "./parts.js";
import { DOCUMENTS_KEY, may, withKey } from "./project-key.js";
import { t } from "./text.js";
import { trial } from "./trials.js";

/** A key needs one of these. */
export const PLAYGROUND_OPERATIONS = [...new Set(ALL_KINDS.map((kind) => KINDS[kind].operation))];

/** @type {import("./project-key.js").KeyOffer} */
const TRIAL_KEY = {
  operations: [...PLAYGROUND_OPERATIONS, "models"],
  note: "Playground of ",
  about: t("It only calls models, and expires in 24 hours. The audit trail records its creation."),
};

/**
 * @param {State} state
 * @param {string | undefined} store The knowledge base to ask.
 * @param {URLSearchParams} query May name a `kind` and a `model`.
 */
export function playground(state, store, query) {
  const wanted = store ? "chat" : ALL_KINDS.find((kind) => kind === query.get("kind"));
  const model = query.get("model") ?? undefined;
  /** @param {OwnKey} key @returns {Page} */
  function build(key) {
    const kinds = ALL_KINDS.filter((kind) => may(key, KINDS[kind].operation));
    const kind = wanted ?? kinds[0];
    const all = kinds.map((one) => ({ hash: playgroundHash(one), title: KINDS[one].title }));
    return {
      fixed: [
        tabs(all, all[kinds.indexOf(kind)]),
        kind === "chat" ? chat(state, key, { store, model }) : trial(state, key, kind, model),
      ],
    };
  }
  // A key for trying reaches no documents, so it could not ask a knowledge base.
  const grants = store ? DOCUMENTS_KEY : TRIAL_KEY;
  return withKey(state, wanted ? [KINDS[wanted].operation] : PLAYGROUND_OPERATIONS, build, grants);
}
