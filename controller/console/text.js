// Translates texts, and formats numbers and times. The English text is the key of its translation.

import chinese from "./zh-CN.js";

const preferred = navigator.language.startsWith("zh") ? "zh-CN" : "en";
export const language = (localStorage.language ?? preferred) === "zh-CN" ? "zh-CN" : "en";

/** Translates a text, and fills in `{0}`, `{1}` and so on. */
export function t(english, ...values) {
  const text = (language === "zh-CN" && chinese[english]) || english;
  return text.replace(/\{(\d)\}/g, (_, i) => values[i]);
}

/** Picks from a pair of texts in English and Chinese. */
export const pick = (pair) => pair?.[language === "zh-CN" ? 1 : 0];

/** Translates words, and lists them with the language's own comma. @param {string[]} words */
export const enumerate = (words) => words.map((word) => t(word)).join(language === "zh-CN" ? "、" : ", ");

/** A key can expire later than a browser can count. */
const LATEST_MS = Date.UTC(9998, 11, 30);

const precise = new Intl.NumberFormat(language, { maximumFractionDigits: 1 });
const clock = new Intl.DateTimeFormat(language, { timeStyle: "medium", hourCycle: "h23" });
const calendar = new Intl.DateTimeFormat(language, { dateStyle: "medium", timeStyle: "short", hourCycle: "h23" });

export const number = (value) => (value == null ? "–" : precise.format(value >= 100 ? Math.round(value) : value));
export const withUnit = (value, unit) => (value == null ? "–" : `${number(value)} ${unit}`);
export const latency = (ms) => (ms >= 1000 ? `${(ms / 1000).toFixed(1)} s` : withUnit(ms, "ms"));
/** A canary's small share must not look like none. */
export const percent = (part, total) => (total > 0 ? `${Number(((100 * part) / total).toPrecision(4))} %` : "–");
export const gibibytes = (bytes) => withUnit(bytes == null ? null : bytes / 2 ** 30, "GiB");
export const time = (ms) => clock.format(ms);
export const date = (ms) => calendar.format(Math.min(ms, LATEST_MS));

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(bytes || 1) / 10));
  return withUnit(bytes / 1024 ** power, ["B", "KiB", "MiB", "GiB", "TiB"][power]);
}

/** RFC 3339 with milliseconds, in the browser's time zone. */
export function localTime(ms) {
  const at = Math.min(ms, LATEST_MS);
  const aheadMs = -60_000 * new Date(at).getTimezoneOffset();
  const offset = (aheadMs < 0 ? "-" : "+") + new Date(Math.abs(aheadMs)).toISOString().slice(11, 16);
  return new Date(at + aheadMs).toISOString().replace("Z", offset);
}

export function duration(ms) {
  const seconds = Math.max(0, Math.floor(ms / 1000));
  if (seconds < 120) return t("{0} s", seconds);
  if (seconds < 7200) return t("{0} min", Math.floor(seconds / 60));
  return t("{0} h", Math.floor(seconds / 3600));
}
