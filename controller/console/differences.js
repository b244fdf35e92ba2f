// @ts-check
// What an administrator's act has changed, in words. Fields keep the names that they have in records.

import { t } from "./text.js";

/** @param {Difference[]} [all] @returns {string[]} */
export function differences(all = []) {
  // An act that changes nothing, such as an export, has only a remark in English.
  const changed = all.filter(({ field, before }) => field || before !== '""');
  return changed.map(({ field, before, after }) => {
    if (!field && before === null) return t("created {0}", after);
    if (!field && after === null) return t("removed");
    if (field === "access") return `${permission(before)} → ${permission(after)}`;
    return `${field} ${before ?? t("not set")} → ${after ?? t("not set")}`.trim();
  });
}

/** @param {string | null} json What a project may send to a provider. */
function permission(json) {
  if (json === '"not allowed"') return t("not allowed");
  const allowed = json?.includes("with documents") ? t("allowed, with documents") : t("allowed, without documents");
  return json?.includes("with real numbers") ? t("{0}, with real personal numbers", allowed) : allowed;
}
