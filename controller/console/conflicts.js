// @ts-check
// Keeps a form from undoing what somebody else has saved since its values were loaded.
//
// A form reads its subject again just before it saves. That is a separate call, so of two forms that save the same
// field at the same moment, the later one still wins.

import { SLOW_MS, get } from "./api.js";
import { t } from "./text.js";

/**
 * One row of a listing, with every change that has been committed; undefined if there is none.
 * @param {string} listing @param {string} field @param {string} name
 */
export async function latest(listing, field, name) {
  const answer = await get(listing, SLOW_MS);
  const rows = Array.isArray(answer) ? answer : answer[listing];
  return rows.find((/** @type {Fields} */ row) => row[field] === name);
}

/**
 * Throws if the subject is gone, or if a field to be saved has got another value meanwhile.
 * @param {object | undefined} shown The subject as the form got it; undefined if it is new.
 * @param {object | undefined} current
 * @param {object} saving
 */
export function refuseConflict(shown, current, saving) {
  const isOverwritten = (/** @type {string} */ field) => {
    const [was, is, wanted] = [shown, current, saving].map((one) => JSON.stringify(Object(one)[field]));
    return is !== was && is !== wanted;
  };
  if ((shown && !current) || Object.keys(saving).some(isOverwritten)) {
    throw new Error(t("Somebody else has changed this meanwhile, so nothing was saved. Reload the page, and try again."));
  }
}
