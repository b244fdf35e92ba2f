// @ts-check
// Says in the reader's language what a controller says in English: refusals, warnings and audit records.
//
// A known sentence is translated with its names and numbers. Any other is explained by its code or status, and its
// own words stay one click away, because they name the cause.

import { translate } from "./sentences.js";
import { language, t } from "./text.js";
import { CODES, GAPS, STATUSES } from "./zh-CN-codes.js";
import { EVENTS, RESERVATION } from "./zh-CN-events.js";

/**
 * @param {{message: string, code?: string, status?: number}} said
 * @returns {Message}
 */
export function reworded({ message, code = "", status = 0 }) {
  if (language === "en") return { message };
  const { text, lost } = translate(message);
  if (!text) return { message: CODES[code] ?? STATUSES[status] ?? STATUSES[0], original: message };
  if (lost === 0) return { message: text };
  const advice = CODES[code]?.replace(/^.*?。/, "") ?? "";
  return { message: text + advice, original: message };
}

/**
 * What a document has and its stored text lacks.
 * @param {Gap} gap
 * @returns {Message}
 */
export function rewordedGap({ code, count, message }) {
  if (language === "en" || !GAPS[code]) return reworded({ message });
  const [, pages, more] = /\(pages? ([\d, ]*\d)( and more)?\)/.exec(message) ?? [];
  const place = pages ? `（第 ${pages.replaceAll(", ", "、")} 页${more ? "等" : ""}）` : "";
  const [what, advice] = GAPS[code];
  return { message: `${what}：${count}${place}。${advice}。` };
}

/**
 * What the header X-Izar-Omitted names, such as the warnings of an attached document.
 * @param {string} header
 */
export function omissions(header) {
  const codes = new Set(header.match(/=[a-z]\w*/gi)?.map((found) => found.slice(1)));
  return [...codes].map((code) => (language !== "en" && GAPS[code]?.[0]) || t(code.replaceAll("_", " ")));
}

/** @param {AuditRecord} entry */
export function summary({ event, summary: english, record, is_reservation }) {
  if (language === "en") return english || event;
  /** @param {string} path */
  const at = (path) => path.split(".").reduce((inner, name) => Object(inner)[name], record.what);
  const places = /\{(\??)([\w.]+)\}/g;
  const template = [is_reservation ? RESERVATION : (EVENTS[event] ?? [])]
    .flat()
    .find((one) => [...one.matchAll(places)].every(([, , path]) => (at(path) ?? false) !== false));
  if (!template) return english || event;

  const paths = ["opening.details", "outcome.finished.course", "outcome.cancelled.course", "outcome.failed.course"];
  const hits = paths.flatMap((path) => /** @type {Hit[]} */ (at(`${path}.hits`) ?? []));
  return [
    template.replace(places, (_, isHidden, path) => (isHidden ? "" : `${at(path)}`)),
    ...hits.map((hit) => `${t(hit.verdict)} ${hit.category}`),
    // Without the advice, which is for the client.
    ...(CODES[`${at("code")}`]?.split("。", 1) ?? []),
  ].join("；");
}
